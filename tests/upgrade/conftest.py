"""Fixtures of the slice `upgrade`. See "Upgrade tests" in docs/contributors/testing.md."""

import pytest
from testing import old_release

from deployment import ROOT_TOKEN, Deployment
from harness.kafka.kafka_clients import close_clients
from harness.protocols import raw_http


@pytest.fixture
def deployment(tmp_path, driver, monkeypatch):
    """A deployment without nodes. All commands and requests of the test trust its authority, and have its token."""
    old_release.build()
    print()
    with Deployment(tmp_path, driver) as deployment, open(tmp_path / "clients.log", "w", buffering=1) as log:
        # The clients log every reconnection, which would hide the steps.
        monkeypatch.setattr("sys.stderr", log)
        monkeypatch.setenv("SSL_CERT_FILE", str(deployment.authority.cert))
        monkeypatch.setenv("S2_ACCESS_TOKEN", ROOT_TOKEN)
        monkeypatch.setattr(raw_http.Account, "token", ROOT_TOKEN)
        yield deployment
        close_clients()
