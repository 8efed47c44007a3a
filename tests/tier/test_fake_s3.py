"""The rules of the S3 emulator that a test must turn on."""

import concurrent.futures
import threading

import pytest

from harness.protocols import raw_http
from harness.services.fake_s3 import Bucket


def create(endpoint, key):
    target = endpoint.environment["AWS_ENDPOINT"]
    return raw_http.request(target, "PUT", f"/bucket/{key}", body=b"content", headers={"If-None-Match": "*"}).status


@pytest.mark.parametrize(("is_on", "statuses"), [(True, [200, 409]), (False, [412, 200])])
def test_conditional_write_conflicts_with_one_in_progress(is_on, statuses):
    has_arrived = threading.Event()
    may_continue = threading.Event()

    def hold_first(_):
        if not has_arrived.is_set():
            has_arrived.set()
            may_continue.wait(60)

    with Bucket().endpoint() as endpoint, concurrent.futures.ThreadPoolExecutor(1) as pool:
        endpoint.reports_concurrent_writes = is_on
        endpoint.intercept = hold_first
        first = pool.submit(create, endpoint, "key")
        assert has_arrived.wait(60)
        second = create(endpoint, "key")
        assert create(endpoint, "other") == 200
        may_continue.set()
        assert [first.result(), second] == statuses
        assert create(endpoint, "key") == 412
        assert endpoint.faults.counts["conflicted"] == is_on
