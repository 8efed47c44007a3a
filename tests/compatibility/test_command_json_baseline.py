"""Checks that the `--json` output of the commands keeps its fields and their types.

It covers the commands in `COMMANDS`, and the fields that they print in this test.
"""

import baseline
from harness.commands.client_command import Cli
from harness.kafka.kafka_servers import KafkaNode
from harness.servers.millrace_process import wait_until

ROOT_TOKEN = "root-token-of-these-tests"
JSON_TYPES = {str: "string", int: "number", float: "number", bool: "boolean", type(None): "null", list: "array"}
RECORD = b'{"headers": [["name", "value"]], "body": "body"}\n'
# Each command with its arguments, in the order in which they run.
COMMANDS = [
    ("basin create", "some-basin"),
    ("basin list", ""),
    ("basin describe", "some-basin"),
    ("basin configure", "some-basin --retention 2d"),
    ("stream create", "some-basin/stream"),
    ("stream list", "some-basin"),
    ("stream configure", "some-basin/stream --retention 3d"),
    ("consumer create", "some-basin/consumer"),
    ("append", "some-basin/stream --format json"),
    ("read", "some-basin/stream"),
    ("tail", "some-basin/stream"),
    ("stream describe", "some-basin/stream"),
    ("consumer list", "some-basin"),
    ("consumer describe", "some-basin/consumer"),
    ("consumer lag", "some-basin/consumer"),
    ("consumer peek", "some-basin/consumer"),
    ("consumer seek", "some-basin/consumer --to now --yes"),
    ("consumer delete", "some-basin/consumer --yes"),
    ("trim", "some-basin/stream --before 1 --yes"),
    ("fence", "some-basin/stream token"),
    ("lease acquire", "some-basin/stream --holder holder --duration 1h"),
    ("lease describe", "some-basin/stream"),
    ("topic create", "topic"),
    ("topic produce", "topic"),
    ("topic list", ""),
    ("topic describe", "topic"),
    ("topic configure", "topic"),
    ("topic add-partitions", "topic --total 2"),
    ("consumer-group reset-offsets", "group --topic topic --to earliest --yes"),
    ("consumer-group list", ""),
    ("consumer-group describe", "group"),
    ("network-policy create", "policy 127.0.0.0/8"),
    ("network-policy list", ""),
    ("network-policy describe", "policy"),
    ("token issue", "token --allow list-basins --basins some-basin"),
    ("token list", ""),
    ("grant add", "principal --allow list-basins --basins some-basin"),
    ("grant list", ""),
    ("limit set", "--principal principal --appends-per-second 5"),
    ("limit list", ""),
    ("whoami", ""),
    ("health", ""),
    ("cluster status", ""),
    ("token revoke", "token --yes"),
    ("network-policy delete", "policy --yes"),
    ("consumer-group delete", "group --yes"),
    ("topic delete", "topic --yes"),
    ("stream delete", "some-basin/stream --yes"),
    ("basin delete", "some-basin --yes"),
]


def fields(path, value):
    """Yields the path and the type of each value within `value`, except for objects."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from fields(f"{path}.{key}", member)
        return
    yield f"{path} {JSON_TYPES[type(value)]}"
    if isinstance(value, list):
        for item in value:
            yield from fields(f"{path}[]", item)


def record(outputs):
    return baseline.from_lines(line for command, value in outputs.items() for line in fields(f"{command}: $", value))


def sync_latency_us(cli):
    """Returns a field that is null until the server has taken its first sample."""
    return cli.json("cluster", "status")["nodes"][0]["drives"][0]["sync_latency_us"]


def test_json_output_keeps_its_fields(tmp_path, driver):
    with KafkaNode(tmp_path, driver, root_token=ROOT_TOKEN) as node:
        cli = Cli(node.target, S2_ACCESS_TOKEN=ROOT_TOKEN)
        wait_until(lambda: sync_latency_us(cli) is not None, "the status is complete", interval=0.2)
        outputs = {name: cli.json(*name.split(), *arguments.split(), data=RECORD) for name, arguments in COMMANDS}
    baseline.check("command-json.txt", record(outputs), baseline.missing_lines)


def test_renamed_field_and_changed_type_are_found():
    old = record({"list": [{"name": "a", "tail": {"seq_num": 1}}]})
    new = record({"list": [{"title": "a", "tail": {"seq_num": "1"}}]})
    assert baseline.missing_lines(old, new).splitlines() == [
        "missing: list: $[].name string",
        "missing: list: $[].tail.seq_num number",
    ]
