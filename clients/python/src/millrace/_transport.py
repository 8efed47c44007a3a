"""Single HTTP attempts: the choice of an endpoint, its connections, and the access token."""

import asyncio
import contextlib
import ctypes
import dataclasses
import math
import os
import socket
import time
import urllib.parse
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any, TypeVar

import aiohttp
import yarl
from aiohttp.abc import ResolveResult

from ._settings import Settings
from ._shutdown import DrainingTask, Shutdown
from ._threads import call_in_daemon_thread
from ._tokens import Tokens
from .errors import AttemptError

T = TypeVar("T")

_USER_AGENT = "millrace-python/0.9.0"
"""Has the version in pyproject.toml. A vendored or frozen copy of the package has no metadata to read it from."""

_AVOIDANCE_TIME = 5.0
"""The seconds for which a silent endpoint is the last choice. The errors of an election would lead back to it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Request:
    method: str
    path: str
    """Follows `root`, with the query. It is already percent-encoded."""
    headers: Mapping[str, str]
    body: bytes | None = None
    root: str = "/v1"


def quote(name: str) -> str:
    """Encodes a name as one segment of a path."""
    return urllib.parse.quote(name, safe="")


class Pool:
    """The connections to one endpoint."""

    def __init__(self, endpoint: str, settings: Settings) -> None:
        self.endpoint = endpoint
        self.users_count = 0
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=settings.tls or True, resolver=_Resolver()),
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"accept-encoding": "identity", "s2-format": "base64", "user-agent": _USER_AGENT},
        )


@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    """Where and as whom one attempt is sent."""

    pool: Pool
    token: str | None = dataclasses.field(repr=False)


class Transport:
    """The connections and background tasks of one client, in one event loop of one process."""

    def __init__(self, settings: Settings, application_loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.settings = settings
        self.process_id = os.getpid()
        self.loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self.is_closing = False
        """True once the producers accept no more records."""
        self.shutdown = Shutdown()
        self.request_slots = asyncio.Semaphore(settings.requests_max)
        self.tokens = Tokens(settings.token, application_loop or self.loop)
        self.append_bytes = 0
        """The memory of the unfinished calls of `Stream.append`."""
        self.served_at = dict.fromkeys(settings.endpoints, -math.inf)
        """When an entry of a multiplexed append last succeeded at each endpoint."""
        self.failed_endpoint = settings.endpoints[0]
        """Where such an entry last failed."""
        self.producer_yielded_at = -math.inf
        self.warned_at = -math.inf
        self._preferred = settings.endpoints[0]
        self._avoided_until = dict.fromkeys(settings.endpoints, -math.inf)
        self._pools: dict[str, Pool] = {}
        # They are closed when their last request ends.
        self._retired_pools: set[Pool] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._shared: dict[object, Any] = {}
        _TRANSPORTS.add(self)

    @property
    def is_closed(self) -> bool:
        return self.closed.done()

    def shared(self, kind: Callable[["Transport"], T]) -> T:
        """Returns this transport's only instance of a class."""
        if kind not in self._shared:
            self._shared[kind] = kind(self)
        instance: T = self._shared[kind]
        return instance

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that outlives its caller, but not the transport."""
        # An eager task factory would start the work inside the caller, and nothing would be coalesced.
        return self._track(asyncio.Task(work, loop=self.loop))

    def spawn_draining(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Like `spawn`, for a task without which the records of producers are not sent."""
        return self._track(DrainingTask(work, self.loop, self.shutdown))

    async def wait_for_requests(self) -> None:
        """Lets the last responses end. `asyncio.run` does not wait for tasks that have started during its shutdown."""
        if tasks := [task for task in self._tasks if not isinstance(task, DrainingTask)]:
            await asyncio.wait(tasks, timeout=self.settings.silence_time)

    async def route(self, call_result: asyncio.Future[Any] | None = None, endpoint: str | None = None) -> Route:
        """Waits for a token, unless the call ends first. The default endpoint is the one that is then preferred."""
        call_result = call_result or self.closed
        fetch = None if self.is_closed else self.tokens.fetch()
        if fetch and not fetch.done():
            await asyncio.wait([fetch, call_result, self.closed], return_when=asyncio.FIRST_COMPLETED)
        if self.is_closed or not fetch:
            raise AttemptError("closed", "the client is closed")
        if call_result.done():
            raise AttemptError("closed", "the call has ended")
        if fetch.cancelled():
            raise AttemptError("token_source", "the call of the token source was cancelled")
        if isinstance(token := fetch.result(), AttemptError):
            raise token
        endpoint = endpoint or self._preferred
        if endpoint not in self._pools:
            self._pools[endpoint] = Pool(endpoint, self.settings)
        return Route(self._pools[endpoint], token)

    def prefer(self, pool: Pool) -> None:
        """Moves to the endpoint that has won a hedged call, unless the preferred one serves other calls."""
        self._avoided_until[pool.endpoint] = -math.inf
        if not self._is_serving(self._preferred):
            self._preferred = pool.endpoint

    def report(self, pool: Pool, error: AttemptError) -> None:
        """Sends later attempts to the next endpoint, if `error` can be the fault of this one."""
        if not error.may_be_fault_of_node:
            return
        if error.code == "timeout":
            self._avoided_until[pool.endpoint] = time.monotonic() + _AVOIDANCE_TIME
            self._retire(pool)
        if self._preferred == pool.endpoint:
            self._preferred = self._endpoint_after(pool.endpoint, error)

    def report_entry(self, pool: Pool, error: AttemptError) -> str | None:
        """Like `report`, but the client stays with a node that serves other entries, and only this entry moves on.

        Returns the endpoint for the entry's next attempt, or None for the preferred one.
        """
        self.failed_endpoint = pool.endpoint
        if not self._is_serving(pool.endpoint):
            self.report(pool, error)
        elif error.code == "timeout":
            self._retire(pool)
        if not error.may_be_fault_of_node or not self._is_serving(self._preferred):
            return None
        endpoint = self._endpoint_after(pool.endpoint, error)
        return None if endpoint == self._preferred else endpoint

    @contextlib.asynccontextmanager
    async def send(self, route: Route, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends a request once, and yields its successful response. Raises `AttemptError`, also for the body."""
        pool = route.pool
        pool.users_count += 1
        try:
            headers = dict(request.headers)
            if route.token:
                headers["authorization"] = f"Bearer {route.token}"
            if request.body is not None:
                headers["content-type"] = "application/json"
            if pool.session.closed:
                raise AttemptError("connect", f"the connections to {pool.endpoint} were closed")
            url = yarl.URL(f"{pool.endpoint}{request.root}{request.path}", encoded=True)
            middlewares = [_prevent_silent_repeat] if request.method == "DELETE" else None
            attempt = pool.session.request(
                request.method, url, headers=headers, data=request.body, allow_redirects=False, middlewares=middlewares
            )
            async with attempt as response:
                if response.status >= 300:
                    raise await _read_error(response)
                yield response
        except AttemptError as error:
            if error.code == "authn":
                self.tokens.reject(route.token)
            raise
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
            raise _connection_error(pool.endpoint, error) from error
        finally:
            pool.users_count -= 1
            self._close_if_retired(pool)

    async def close(self) -> None:
        """Fails the calls in progress, and waits for the background tasks."""
        self.is_closing = True
        if not self.is_closed:
            self.closed.set_result(None)
        self.tokens.close()
        for pool in [*self._pools.values(), *self._retired_pools]:
            await pool.session.close()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _track(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _is_serving(self, endpoint: str) -> bool:
        return time.monotonic() - self.served_at[endpoint] < self.settings.silence_time / 2

    def _endpoint_after(self, failed: str, error: AttemptError) -> str:
        """If all others are avoided, the client leaves the failed endpoint only if that does not respond either."""
        endpoints = list(self._avoided_until)
        start = endpoints.index(failed) + 1
        rotated = endpoints[start:] + endpoints[:start]
        for endpoint in rotated[:-1]:
            if self._avoided_until[endpoint] <= time.monotonic():
                return endpoint
        return failed if error.body else rotated[0]

    def _retire(self, pool: Pool) -> None:
        """Behind a load balancer, many of the idle connections can lead to the same silent node."""
        if self._pools.get(pool.endpoint) is pool:
            self._retired_pools.add(self._pools.pop(pool.endpoint))
            self._close_if_retired(pool)

    def _close_if_retired(self, pool: Pool) -> None:
        if pool.users_count == 0 and pool in self._retired_pools and not self.is_closed:
            self._retired_pools.remove(pool)
            self.spawn(pool.session.close())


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


class _Resolver(aiohttp.ThreadedResolver):
    """Also resolves names after the main thread has ended, when the executor of the event loop refuses all work."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        with contextlib.suppress(RuntimeError):
            return await super().resolve(host, port, family)
        found = await call_in_daemon_thread(
            lambda: socket.getaddrinfo(host, port, family, socket.SOCK_STREAM), "millrace-resolver"
        )
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        return [
            ResolveResult(hostname=host, host=str(address[0]), port=port, family=kind, proto=proto, flags=flags)
            for kind, _, proto, _, address in found
        ]


async def _prevent_silent_repeat(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """After one of its own errors, aiohttp would send a DELETE again, which could hit a newer object."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise _connection_error(str(request.url.origin()), error) from error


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
