"""Uses leases, idempotency keys and epochs while a gateway and a leader run different versions, and afterwards."""

import json

import pytest

import procedure
import records
import situations
from versions import NEW, OLD

pytestmark = [pytest.mark.full, pytest.mark.exclusive, pytest.mark.timeout(600)]

STREAM = f"{records.STEPS_BASIN}/guarded"


def hold_lease(version, node):
    """Acquires and releases the lease with the command of `version`, and returns its generation."""
    endpoint = ["--endpoint", node.target]
    acquire = ["lease", "acquire", STREAM, "--holder", version.name, "--duration", "1m", "--wait", "1m", "--json"]
    lease = json.loads(version.run(*acquire, *endpoint))
    version.run("lease", "release", STREAM, *endpoint, "--", lease["token"])
    return lease["generation"]


def test_generations_rise_across_versions_and_keys_wait_for_the_finalization(deployment, tmp_path):
    procedure.deploy(deployment, OLD, OLD, OLD)
    new, old, last = deployment.nodes
    procedure.upgrade(deployment, new)
    stream = records.basin(new, records.STEPS_BASIN).create_stream(name="guarded")
    (tmp_path / "order").write_text("order\n")
    append = ["append", STREAM, "--input", tmp_path / "order", "--json", "--endpoint"]

    generations = []
    for leader, gateway in [(new, old), (old, new), (new, new)]:
        situations.take_leadership(deployment, leader)
        generations += [hold_lease(version, gateway) for version in (NEW, OLD)]
        tail = stream.tail()
        for field in (["--idempotency-key", "k"], ["--epoch", 1]):
            assert "millrace cluster finalize" in NEW.refusal(*append, gateway.target, *field)
        assert stream.tail() == tail

    for node in (old, last):
        procedure.upgrade(deployment, node)
    procedure.finalize(deployment)
    generations.append(hold_lease(NEW, last))
    assert generations == sorted(set(generations))
    fields = ["--idempotency-key", "k", "--epoch", generations[-1]]
    results = [json.loads(NEW.run(*append, node.target, *fields)) for node in deployment.nodes]
    assert [result["is_repeat"] for result in results] == [False, True, True]
    assert "epoch_mismatch" in NEW.refusal(*append, last.target, "--epoch", generations[-2])
