"""Single HTTP attempts: the choice of an endpoint, its connections, and the access token."""

import asyncio
import contextlib
import ctypes
import dataclasses
import math
import os
import urllib.parse
import weakref
from collections.abc import AsyncIterator, Coroutine, Mapping
from typing import Any, TypeVar

import aiohttp
import yarl

from ._settings import Settings
from .errors import AttemptError

T = TypeVar("T")

_BATCH_STARTS_MAX = 4


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    method: str
    path: str
    """Follows `/v1`, with the query. It is already percent-encoded."""
    headers: Mapping[str, str]
    body: bytes | None = None


def quote(name: str) -> str:
    """Encodes a name as one segment of a path."""
    return urllib.parse.quote(name, safe="")


class Pool:
    """The connections to one endpoint."""

    def __init__(self, endpoint: str, settings: Settings) -> None:
        self.endpoint = endpoint
        self.users_count = 0
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=settings.tls or True),
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"accept-encoding": "identity", "s2-format": "base64", "user-agent": "millrace-python"},
        )


class Transport:
    """The connections and background tasks of one client, in one event loop of one process."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.process_id = os.getpid()
        self.loop = asyncio.get_running_loop()
        self.is_closed = False
        self.request_slots = asyncio.Semaphore(settings.requests_max)
        self.batch_starts = asyncio.Semaphore(_BATCH_STARTS_MAX)
        self.producer_yielded_at = -math.inf
        self.warned_at = -math.inf
        self._preferred = 0
        self._pools: dict[str, Pool] = {}
        # They are closed when their last request ends.
        self._retired_pools: set[Pool] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._token_fetch: asyncio.Task[str | Exception] | None = None
        _TRANSPORTS.add(self)

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that outlives its caller, but not the transport."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def choose(self, avoid: Pool | None = None) -> Pool:
        """Returns the pool of the preferred endpoint, or of the next one if that is the endpoint of `avoid`."""
        if self.is_closed:
            raise AttemptError("closed", "the client is closed")
        endpoints = self.settings.endpoints
        endpoint = endpoints[self._preferred]
        if avoid and avoid.endpoint == endpoint:
            endpoint = endpoints[(self._preferred + 1) % len(endpoints)]
        if endpoint not in self._pools:
            self._pools[endpoint] = Pool(endpoint, self.settings)
        return self._pools[endpoint]

    def report(self, pool: Pool, error: AttemptError) -> None:
        """Sends later attempts to the next endpoint, if `error` can be the fault of this one."""
        if not error.is_retryable or error.code in ("rate_limited", "token_source"):
            return
        endpoints = self.settings.endpoints
        if endpoints[self._preferred] == pool.endpoint:
            self._preferred = (self._preferred + 1) % len(endpoints)
        # Behind a load balancer, many of the idle connections can lead to the same silent node.
        if error.code == "timeout" and self._pools.get(pool.endpoint) is pool:
            self._retired_pools.add(self._pools.pop(pool.endpoint))
            self._close_if_retired(pool)

    @contextlib.asynccontextmanager
    async def send(self, pool: Pool, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends a request once, and yields its successful response. Raises `AttemptError`, also for the body."""
        pool.users_count += 1
        token_fetch = self._fetch_token()
        try:
            headers = {**request.headers, **await self._authorization(token_fetch)}
            if request.body is not None:
                headers["content-type"] = "application/json"
            if pool.session.closed:
                raise AttemptError("connect", f"the connections to {pool.endpoint} were closed")
            url = yarl.URL(f"{pool.endpoint}/v1{request.path}", encoded=True)
            attempt = pool.session.request(
                request.method, url, headers=headers, data=request.body, allow_redirects=False
            )
            async with attempt as response:
                if response.status >= 300:
                    raise await _read_error(response)
                yield response
        except AttemptError as error:
            if error.code in ("authn", "token_source") and self._token_fetch is token_fetch:
                self._token_fetch = None
            raise
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
            raise _connection_error(pool.endpoint, error) from error
        finally:
            pool.users_count -= 1
            self._close_if_retired(pool)

    async def close(self) -> None:
        """Fails the calls in progress, and waits for the background tasks."""
        self.is_closed = True
        for pool in [*self._pools.values(), *self._retired_pools]:
            await pool.session.close()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _close_if_retired(self, pool: Pool) -> None:
        if pool.users_count == 0 and pool in self._retired_pools and not self.is_closed:
            self._retired_pools.remove(pool)
            self.spawn(pool.session.close())

    def _fetch_token(self) -> asyncio.Task[str | Exception] | None:
        """Returns the call of the token source that all attempts share until the server rejects its token."""
        source = self.settings.token
        if callable(source) and self._token_fetch is None:

            def fetch() -> str | Exception:
                try:
                    return source()
                except Exception as error:
                    return error

            self._token_fetch = asyncio.create_task(asyncio.to_thread(fetch))
        return self._token_fetch

    async def _authorization(self, fetch: asyncio.Task[str | Exception] | None) -> dict[str, str]:
        token = await asyncio.shield(fetch) if fetch else self.settings.token
        if isinstance(token, Exception):
            raise AttemptError("token_source", f"the token source has failed: {token!r}") from token
        if token is None and not fetch:
            return {}
        if not isinstance(token, str) or not token.strip().isprintable():
            raise AttemptError("authn", "the token must be one line of text, and its source must not be async")
        return {"authorization": f"Bearer {token.strip()}"}


class Transports:
    """The transports of a client. Each event loop has its own, so a forked process shares no connection or writer."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._transports: dict[tuple[int, asyncio.AbstractEventLoop], Transport] = {}

    def current(self) -> Transport:
        key = (os.getpid(), asyncio.get_running_loop())
        if key not in self._transports:
            for earlier in list(self._transports):
                if earlier[1].is_closed():
                    self._transports.pop(earlier, None)
            self._transports[key] = Transport(self.settings)
        return self._transports[key]


async def _read_error(response: aiohttp.ClientResponse) -> AttemptError:
    error = AttemptError.parse(await read_body(response), response.status)
    if (delay_ms := response.headers.get("retry-after-ms", "")).isdecimal():
        error.retry_after = int(delay_ms) / 1000
    return error


async def read_body(response: aiohttp.ClientResponse) -> bytes:
    """Reads a response without records. More than 1 MiB is cut off, because no Millrace server sends that."""
    body = b""
    while len(body) < 1 << 20 and (chunk := await response.content.readany()):
        body += chunk
    return body


def _connection_error(endpoint: str, error: Exception) -> AttemptError:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        advice = "for a private authority, give its certificate as ca_file"
        return AttemptError("certificate", f"cannot trust {endpoint}: {error.certificate_error}; {advice}")
    if isinstance(error, aiohttp.ClientConnectorError):
        return AttemptError("connect", f"cannot connect to {endpoint}: {error.os_error}")
    return AttemptError("transport", f"the connection to {endpoint} has failed: {str(error) or type(error).__name__}")


def _leak_transports() -> None:
    """Keeps a forked process from ever finalizing its parent's connections.

    That would remove them from the epoll instance that both processes share, and end their TLS sessions.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(list(_TRANSPORTS)))


_TRANSPORTS: weakref.WeakSet[Transport] = weakref.WeakSet()
if hasattr(os, "register_at_fork") and hasattr(ctypes, "pythonapi"):
    os.register_at_fork(after_in_child=_leak_transports)
