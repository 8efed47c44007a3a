"""A server for the tests of an application, with any test runner. `millrace.pytest_plugin` has fixtures that use it."""

import contextlib
import os
import pathlib
import re
import secrets
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Self

__all__ = ["Server"]

_WAIT_SECONDS_MAX = 60
_LOG_CHARACTERS_MAX = 4000
_CHECK_RUNNING_SERVER = "check MILLRACE_TEST_ENDPOINT, MILLRACE_TEST_TOKEN, and that the server is running"
# These are variables, so that the caller's flags override them.
_SMALL_SERVER = {
    "MILLRACE_WORKERS": "1",
    "MILLRACE_SHARDS": "1",
    "MILLRACE_BUSY_POLL": "off",
    "MILLRACE_SEGMENT_BYTES": "16MiB",
    "MILLRACE_LOG_BYTES_MAX": "1GiB",
    "MILLRACE_MEMORY_BYTES_MAX": "1GiB",
}
# The shell becomes the server. Its child waits for the end of the input, which means that the tests have died without
# stopping the server. The TypeScript client has the same script.
_WATCHDOG = 'exec 3<&0; (read -r _ <&3; kill -9 $$; sleep 1; rm -rf "$0") & exec "$@" </dev/null 3<&-'


class Server:
    """A server for tests. Use it in `with`, or call `stop`.

    It starts a small server on a free port, with a temporary directory and a random root token. If the tests are
    killed, the server and its directory disappear too. The binary is `MILLRACE_TEST_BINARY`, or else `millrace` in this
    Python environment or on the `PATH`.

    If `MILLRACE_TEST_ENDPOINT` is set, it starts nothing, and uses the server at that URL with `MILLRACE_TEST_TOKEN`.
    It never uses `S2_ACCOUNT_ENDPOINT`, which may name a production server.

    Args:
        flags: Further flags of `millrace serve`. A running server ignores them.

    Attributes:
        endpoint: The server's URL.
        token: Its access token.

    Raises:
        RuntimeError: The binary is missing, a new server has not started within a minute, or a running one fails.
    """

    endpoint: str
    token: str

    def __init__(self, flags: Sequence[str] = ()) -> None:
        self._basin_names: list[str] = []
        self._cleanup = contextlib.ExitStack()
        if endpoint := os.environ.get("MILLRACE_TEST_ENDPOINT"):
            self.endpoint = endpoint.rstrip("/")
            # Without a token, a client would send the developer's own S2_ACCESS_TOKEN.
            self.token = os.environ.get("MILLRACE_TEST_TOKEN") or "none"
            # Without a server, each test would otherwise wait for the retry time.
            self._send("GET", "/health")
            self._cleanup.callback(self._delete_basins)
        else:
            self.token = secrets.token_hex(32)
            self.endpoint = self._cleanup.enter_context(_serve(flags, self.token))

    @property
    def environment(self) -> dict[str, str]:
        """The variables that connect a client without arguments, or the `millrace` command, to this server."""
        return {"S2_ACCOUNT_ENDPOINT": self.endpoint, "S2_ACCESS_TOKEN": self.token}

    def new_basin_name(self) -> str:
        """Returns a name that no other test has. If a basin is created with it, `stop` deletes that basin."""
        name = f"test-{secrets.token_hex(12)}"
        self._basin_names.append(name)
        return name

    def stop(self) -> None:
        """Removes the server and its data. Of a running server, it deletes only the basins of `new_basin_name`."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _delete_basins(self) -> None:
        for name in self._basin_names:
            self._send("DELETE", f"/v1/basins/{name}")

    def _send(self, method: str, path: str) -> None:
        """Sends a request to a running server. The status 404 counts as a success."""
        url = self.endpoint + path
        request = urllib.request.Request(url, headers={"authorization": f"Bearer {self.token}"}, method=method)
        # Like the client, this ignores the proxies of the environment.
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            opener.open(request, timeout=_WAIT_SECONDS_MAX).close()
        except OSError as error:
            if not (isinstance(error, urllib.error.HTTPError) and error.code == 404):
                raise RuntimeError(f"{method} {url} has failed: {error}; {_CHECK_RUNNING_SERVER}") from None


@contextlib.contextmanager
def _serve(flags: Sequence[str], token: str) -> Iterator[str]:
    """Yields the URL of a new server."""
    binary = _find_binary()
    # Inherited settings could connect the server to a production cluster or bucket.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MILLRACE_")}
    with tempfile.TemporaryDirectory(prefix="millrace-test-") as folder:
        settings = {"MILLRACE_LISTEN": "127.0.0.1:0", "MILLRACE_DATA": f"{folder}/data", "MILLRACE_ROOT_TOKEN": token}
        log_path = pathlib.Path(folder, "server.log")
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG, folder, binary, "serve", *flags],
                env=inherited | _SMALL_SERVER | settings,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        with process:
            try:
                yield _wait_for_endpoint(process, log_path)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def _find_binary() -> str:
    remedy = "or run the container image and set MILLRACE_TEST_ENDPOINT to its URL"
    if sys.platform != "linux":
        raise RuntimeError(f"the Millrace server needs Linux; run the tests there, {remedy}")
    name = os.environ.get("MILLRACE_TEST_BINARY") or "millrace"
    # An IDE runs the tests without activating their virtual environment.
    if found := shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name):
        return found
    raise RuntimeError(f"cannot find {name}; install the server's wheel, set MILLRACE_TEST_BINARY, {remedy}")


def _wait_for_endpoint(process: subprocess.Popen[bytes], log_path: pathlib.Path) -> str:
    deadline = time.monotonic() + _WAIT_SECONDS_MAX
    while True:
        status = process.poll()
        log = log_path.read_text("utf-8", "replace")
        if status is None and (found := re.search(r"^listening on (http\S+)\n", log, re.MULTILINE)):
            return found[1]
        if status is not None or time.monotonic() > deadline:
            reason = f"has not started in {_WAIT_SECONDS_MAX} s" if status is None else f"has exited with {status}"
            raise RuntimeError(f"the test server {reason}:\n{log[-_LOG_CHARACTERS_MAX:]}")
        time.sleep(0.01)
