"""The tier and the storage classes on emulators with the rules of each service, and a configuration for each bucket."""

import contextlib
import dataclasses
import json
import os
import shutil
import subprocess

import pytest

from harness.commands import guides
from harness.protocols import raw_http
from harness.servers.millrace_process import Millrace, binary, wait_until
from harness.services.bucket_faults import Latency
from harness.services.fake_azure import AzureEndpoint
from harness.services.fake_directory_buckets import DirectoryBuckets
from harness.services.fake_google import GoogleEndpoint
from harness.services.fake_s3 import Bucket
from test_storage_classes import CLASSES, Writers, bodies
from test_tier import DRIVER, SMALL, reopen, restore, wait_until_restorable

SECRET = "PLANTED-secret"


@dataclasses.dataclass
class Site:
    """The endpoints of a tier and three Express buckets, and the settings that lead to them."""

    tier: object
    zones: list
    tier_url: str
    express_urls: str
    environment: dict
    # Has the `violations` that no bucket has seen.
    proxy: object = None

    @property
    def flags(self):
        return [*SMALL, "--workers", "1", "--tier", self.tier_url, "--tier-express", self.express_urls]

    @property
    def violations(self):
        sources = [self.tier, self.proxy] if self.proxy else [self.tier, *self.zones]
        return [violation for source in sources for violation in source.violations]

    def server(self, folder):
        server = Millrace(folder / "data", DRIVER, [*self.flags, "--tier-flush", "1s"])
        server.environment = self.environment
        return server


def amazon(stack, folder):
    """An ordinary bucket with its own endpoint, beside three directory buckets."""
    tier = stack.enter_context(Bucket().endpoint())
    zones = stack.enter_context(DirectoryBuckets(folder))
    return Site(tier, zones.endpoints, Bucket.URL, zones.urls, tier.environment | zones.environment, zones)


def separate_servers(stack, _):
    """Three S3 servers whose buckets have the same name, each with its own key and region."""
    tier, *zones = [stack.enter_context(Bucket().endpoint()) for _ in range(4)]
    environment = tier.environment | {"AWS_SESSION_TOKEN": "only for the tier"}
    urls = []
    for index, zone in enumerate(zones):
        environment |= {f"Z{index}_AWS_ACCESS_KEY_ID": f"key-{index}", f"Z{index}_AWS_SECRET_ACCESS_KEY": SECRET}
        urls.append(f"s3://bucket/express?endpoint={zone.environment['AWS_ENDPOINT']}&region=r{index}&env=Z{index}")

        def require_own_key(request, index=index):
            authorization = request.headers["Authorization"]
            is_own = f"Credential=key-{index}/" in authorization and f"/r{index}/s3/" in authorization
            if not is_own or "x-amz-security-token" in request.headers:
                return request.refuse("the credentials of another bucket", 403, "InvalidAccessKeyId")
            return False

        zone.intercept = require_own_key
    return Site(tier, zones, Bucket.URL, ",".join(urls), environment)


def with_prefixed_variables(tier, zones):
    environment = dict(tier.environment)
    for index, zone in enumerate(zones):
        environment |= {f"Z{index}_{name}": value for name, value in zone.environment.items()}
    urls = ",".join(f"{zone.URL}?env=Z{index}" for index, zone in enumerate(zones))
    return Site(tier, zones, tier.URL, urls, environment)


def azure(stack, _):
    """Four storage accounts."""
    tier, *zones = [stack.enter_context(AzureEndpoint(Bucket(), f"account{index}")) for index in range(4)]
    return with_prefixed_variables(tier, zones)


def google(stack, _):
    tier, *zones = [stack.enter_context(GoogleEndpoint(Bucket())) for _ in range(4)]
    site = with_prefixed_variables(tier, zones)
    site.express_urls = ",".join(f"gs://zone-{index}/express?env=Z{index}" for index in range(3))
    return site


@pytest.fixture(params=[amazon, separate_servers, azure, google])
def site(request, tmp_path):
    with contextlib.ExitStack() as stack:
        yield request.param(stack, tmp_path)


def create_stream(server, storage_class):
    return raw_http.Account(server.target).create_basin().create_stream({"storage_class": storage_class})


@pytest.mark.ci
def test_doctor_checks_every_bucket_within_the_rules(site, tmp_path):
    command = [binary(), "doctor", "--json", "--data", tmp_path / "data", "--listen", "0", *site.flags]
    report = subprocess.run(command, env=os.environ | site.environment, capture_output=True, timeout=200).stdout
    rows = {row["check"]: row for row in json.loads(report)["checks"]}
    assert rows["tier bucket"]["found"].count("a write takes") == 1, rows["tier bucket"]
    assert rows["Express buckets"]["found"].count("a write takes") == 3, rows["Express buckets"]
    assert site.violations == []
    assert all(each.requests and not each.bucket.keys() for each in [site.tier, *site.zones])


@pytest.mark.ci
def test_doctor_names_the_option_for_an_endpoint_without_tls(tmp_path):
    with Bucket().endpoint() as tier:
        command = [binary(), "doctor", "--data", tmp_path / "data", "--listen", "0", *SMALL, "--tier", Bucket.URL]
        environment = os.environ | tier.environment | {"AWS_ALLOW_HTTP": "false"}
        report = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200).stdout
    assert "AWS_ALLOW_HTTP" in report and not tier.requests


@pytest.mark.ci
@pytest.mark.guide("guides/aws.md")
def test_the_buckets_of_the_aws_guide_pass_their_check(guide, tmp_path):
    small = {"LISTEN": "0", "SHARDS": "1", "WORKERS": "1", "SEGMENT_BYTES": "16MiB", "LOG_BYTES_MAX": "256MiB"}
    with Bucket().endpoint() as tier, DirectoryBuckets(tmp_path, "mr") as zones:
        environment = tier.environment | zones.environment | {f"MILLRACE_{name}": small[name] for name in small}
        output = guides.shell(guide.script(), tmp_path, environment=environment)
    assert output.count("a write takes") == 4 and zones.violations == []
    assert all(zone.sessions for zone in zones.endpoints)


@pytest.mark.ci
def test_every_class_survives_the_loss_of_the_disk(site, tmp_path):
    # More journal objects than a page of a listing holds.
    records = [f"record {number}" for number in range(12)]
    with site.server(tmp_path) as server:
        native = create_stream(server, "native")
        assert native.append(*records).status == 200
        wait_until_restorable(site.tier_url, len(records), site.environment)
        streams = [native.basin.create_stream({"storage_class": each}) for each in CLASSES]
        for record in records:
            assert [stream.append(record).status for stream in streams] == [200] * 2
        wait_until(lambda: all(zone.bucket.keys("journal/") for zone in site.zones), "each zone has the journal")
        server.kill()
        assert SECRET not in server.log_path.read_text()
        shutil.rmtree(server.data)
        express = ["--from-express", site.express_urls]
        restored = restore(site.tier_url, server.data, "--force", *express, environment=site.environment)
        assert restored.returncode == 0, restored.stderr
        server.start()
        assert [bodies(reopen(stream, server)) for stream in [native, *streams]] == [records] * 3
    assert site.violations == []


@pytest.mark.full
@pytest.mark.parametrize("storage_class", CLASSES)
def test_slow_throttled_and_lost_requests_lose_no_record(site, tmp_path, storage_class):
    journals = site.zones if storage_class == "express" else [site.tier]
    for endpoint in [site.tier, *site.zones]:
        endpoint.faults.latency = Latency(seconds=0.005, slow_share=0.05)
    with site.server(tmp_path) as server:
        stream = create_stream(server, storage_class)
        with Writers(stream, [server] * 4) as writers:
            for is_applied in (False, True):
                writers.wait_for_progress()
                losses = [each.faults.lose_next(is_journal_put, is_applied=is_applied) for each in journals]
                assert all(loss.occurred.wait(60) for loss in losses)
            writers.wait_for_progress()
            for endpoint in journals:
                endpoint.faults.throttle()
            wait_until(lambda: all(each.faults.counts["throttled"] >= 3 for each in journals), "refused requests")
            for endpoint in journals:
                endpoint.faults.throttle(0)
            writers.wait_for_progress()
        server.kill()
        shutil.rmtree(server.data / f"{storage_class}.tmp")
        writers.verify(reopen(stream, server.start()))


def is_journal_put(request):
    return request.operation == "PUT" and "journal/" in request.key


@pytest.mark.full
def test_express_continues_without_one_of_its_buckets(site, tmp_path):
    with site.server(tmp_path) as server:
        stream = create_stream(server, "express")
        for index, zone in enumerate(site.zones):
            zone.faults.throttle()
            assert stream.append(f"without {index}").status == 200
            zone.faults.throttle(0)
        assert bodies(stream) == [f"without {index}" for index in range(3)]


@pytest.mark.ci
def test_health_names_a_failing_express_bucket_until_it_recovers(tmp_path):
    with contextlib.ExitStack() as stack:
        site = separate_servers(stack, tmp_path)
        server = stack.enter_context(site.server(tmp_path))
        stream = create_stream(server, "express")

        def is_reported():
            assert stream.append("record").status == 200
            health = raw_http.request(server.target, "GET", "/health").body.decode()
            return "writes to bucket 2 of tier-express are failing" in health

        site.zones[1].faults.throttle()
        wait_until(is_reported, "the failing bucket is reported", 60)
        site.zones[1].faults.throttle(0)
        wait_until(lambda: not is_reported(), "the bucket has recovered", 60)


@pytest.mark.parametrize(
    ("flag", "url", "reason"),
    [
        ("--tier", f"s3://key:{SECRET}@bucket/tier", "credentials belong in environment variables"),
        ("--tier-express", f"s3://bucket/a?secret={SECRET}", "the only parameters are"),
        ("--tier-express", "s3://bucket/a?env=MISSPELLED", "no environment variable starts with MISSPELLED_AWS_"),
        ("--tier-express", "s3://a--use1-az4--x-s3?env=NO_REGION", "a directory bucket needs its region"),
        ("--tier-express", "s3://a--use1-az4--x-s3,s3://b--use1-az5--x-s3,s3://c--use1-az4--x-s3", "in one zone"),
        ("--tier-express", "s3://a/1,s3://b/1,s3://a/2?endpoint=ENDPOINT/", "lists a bucket twice"),
    ],
)
def test_a_wrong_bucket_stops_the_start_and_prints_no_secret(tmp_path, flag, url, reason):
    with Bucket().endpoint() as endpoint:
        address = endpoint.environment["AWS_ENDPOINT"]
        flags = {"--tier": Bucket.URL} | {flag: url.replace("ENDPOINT", address)}
        server = Millrace(tmp_path / "data", DRIVER, [*SMALL, *(f"{name}={value}" for name, value in flags.items())])
        # Through the proxy, a request that is sent by mistake also ends at the emulator.
        shared = endpoint.environment | {"AWS_PROXY_URL": address}
        own = {f"NO_REGION_{name}": value for name, value in shared.items() if name != "AWS_REGION"}
        server.environment = shared | own | {"HTTPS_PROXY": address, "HTTP_PROXY": address, "NO_PROXY": ""}
        with pytest.raises(RuntimeError, match="exited with 2 at start"), server:
            pass
    output = server.log_path.read_text()
    assert reason in output and SECRET not in output and endpoint.requests == []
