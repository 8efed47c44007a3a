"""Coalescing of appends: the attempts of one turn of the event loop share a request. There is no linger timer.

Over HTTP/1.1, one unanswered entry occupies a whole connection. A Raft group therefore gets a further request or entry
only while it occupies fewer than are free, so that stalled groups leave room for the others (Choudhury and Hahne,
"Dynamic Queue Length Thresholds for Shared-Memory Packet Switches").

The Raft group of a locate is not known yet, so its basin counts as its group. Stalled and healthy streams can be in one
basin too. Once locates have a backlog, the newest is therefore sent first (adaptive LIFO). Only one that overtakes in
this way gets the group's whole room, so a backlog leaves some for it.
"""

import asyncio
import collections
import dataclasses
import math
import time

from .._transport import Route, Transport
from ..errors import AttemptError
from .exchange import Attempt, Caller, Exchange

_REQUEST_ENTRIES_MAX = 1000
_REQUEST_BYTES_MAX = 256 << 10
"""Well below the usual limit of a proxy. A larger entry travels alone."""
_ENTRY_FRAMING_BYTES = 32
_UNANSWERED_MAX = 4096
"""Further entries wait here. In the server's queues, they would look like requests to a silent node."""
_BACKLOG_AGE_MIN = 0.25
"""The seconds after which a queued locate counts as backlog."""


class Expired(AttemptError):
    """An attempt has been queued for the whole retry time."""


@dataclasses.dataclass(eq=False, slots=True)
class _Group:
    has_locates: bool
    queue: collections.deque[Attempt] = dataclasses.field(default_factory=collections.deque)
    unanswered_count: int = 0
    unanswered_by_exchange: dict[Exchange | None, int] = dataclasses.field(default_factory=dict)

    def is_backlog(self, index: int) -> bool:
        """Returns true if the queued attempt with this index is a locate that has waited."""
        return self.has_locates and time.monotonic() - self.queue[index].queued_at > _BACKLOG_AGE_MIN


class Multiplexer:
    """Sends attempts to `endpoint`, or else to the preferred one. Each request takes one of `requests_max` slots."""

    def __init__(self, transport: Transport, endpoint: str | None, slots: asyncio.Semaphore, requests_max: int) -> None:
        self._transport = transport
        self._endpoint = endpoint
        self._slots = slots
        self._requests_max = requests_max
        self._request_bytes_max = _REQUEST_BYTES_MAX
        self._groups: dict[int, _Group] = {}
        # The groups with queued attempts, in the order of their turns.
        self._waiting: dict[_Group, None] = {}
        self._exchanges: set[Exchange] = set()
        self._unanswered_count = 0
        self._sender: asyncio.Task[None] | None = None
        transport.closed.add_done_callback(self._close)

    def submit(self, attempt: Attempt) -> None:
        if (group := self._groups.get(attempt.caller.group)) is None:
            group = self._groups[attempt.caller.group] = _Group(attempt.caller.is_locate)
        group.queue.append(attempt)
        self._waiting[group] = None
        self._wake()

    def fail_queued(self, error: AttemptError, queued_before: float = math.inf) -> None:
        for group in list(self._waiting):
            while group.queue and group.queue[0].queued_at < queued_before:
                group.queue.popleft().fail(error)
            if not group.queue:
                del self._waiting[group]

    def is_crowded(self) -> bool:
        """Returns true if the attempts occupy more than half of what one group can get."""
        has_many_requests = len(self._exchanges) > self._requests_max / 4
        return has_many_requests or self._unanswered_count > _UNANSWERED_MAX / 4

    def _wake(self) -> None:
        if self._waiting and (self._sender is None or self._sender.done()):
            self._sender = self._transport.spawn_draining(self._send_queued())

    async def _send_queued(self) -> None:
        while any(map(self._has_room, self._waiting)):
            await self._slots.acquire()
            attempts = []
            try:
                route = await self._transport.route(endpoint=self._endpoint)
                if attempts := self._take_request():
                    self._send(route, attempts)
            except AttemptError as error:
                self.fail_queued(error)
            finally:
                if not attempts:
                    self._slots.release()

    def _has_room(self, group: _Group) -> bool:
        is_overtaking = group.is_backlog(0) and not group.is_backlog(-1)
        weight = 2 if group.has_locates and not is_overtaking else 1
        has_request = weight * len(group.unanswered_by_exchange) < self._requests_max - len(self._exchanges)
        return has_request and weight * group.unanswered_count < _UNANSWERED_MAX - self._unanswered_count

    def _take_request(self) -> list[Attempt]:
        """Dequeues the attempts of one request. The group that has the first turn gets the last one next time."""
        attempts: list[Attempt] = []
        free_bytes = self._request_bytes_max
        for group in filter(self._has_room, list(self._waiting)):
            if not attempts:
                self._waiting[group] = self._waiting.pop(group)
            while group.queue and self._has_room(group):
                index = -1 if group.is_backlog(0) else 0
                attempt = group.queue[index]
                attempt.caller.before_send(attempt)
                if attempt.is_open:
                    free_bytes -= _space_bytes(attempt.caller)
                    if attempts and (free_bytes < 0 or len(attempts) == _REQUEST_ENTRIES_MAX):
                        return attempts
                    attempts.append(attempt)
                    group.unanswered_count += 1
                    self._unanswered_count += 1
                del group.queue[index]
            if not group.queue:
                del self._waiting[group]
        return attempts

    def _send(self, route: Route, attempts: list[Attempt]) -> None:
        exchange = Exchange(self._transport, route, attempts, self._release)
        for group, count in collections.Counter([attempt.caller.group for attempt in attempts]).items():
            self._groups[group].unanswered_by_exchange[exchange] = count
        self._exchanges.add(exchange)
        exchange.task.add_done_callback(lambda _: self._end(exchange))

    def _release(self, attempt: Attempt) -> None:
        group = self._groups[attempt.caller.group]
        self._unanswered_count -= 1
        group.unanswered_count -= 1
        if remaining := group.unanswered_by_exchange.pop(attempt.exchange) - 1:
            group.unanswered_by_exchange[attempt.exchange] = remaining
        self._wake()

    def _end(self, exchange: Exchange) -> None:
        if exchange.is_too_large:
            self._request_bytes_max = min(self._request_bytes_max, exchange.size_bytes // 2)
        self._exchanges.remove(exchange)
        self._slots.release()
        self._wake()

    def _close(self, _: object) -> None:
        self.fail_queued(AttemptError("closed", "the client is closed"))
        for exchange in self._exchanges:
            exchange.task.cancel()


class Multiplexers:
    """The multiplexers of a transport. Repeats have their own, because a frozen node can occupy all other requests."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.main = Multiplexer(transport, None, transport.request_slots, transport.settings.requests_max)
        self._all: dict[tuple[str | None, bool], Multiplexer] = {(None, False): self.main}

    def submit(self, attempt: Attempt, endpoint: str | None, *, is_hedge: bool) -> None:
        key = (endpoint, is_hedge)
        if key not in self._all:
            requests_max = math.ceil(self.transport.settings.requests_max / 4)
            self._all[key] = Multiplexer(self.transport, endpoint, asyncio.Semaphore(requests_max), requests_max)
        self._all[key].submit(attempt)

    def expire_queued(self, cause: AttemptError) -> None:
        """Called when an entry gives up. Those that have waited behind it must not start a retry time of their own."""
        settings = self.transport.settings
        wait = "the append has waited for the retry time behind others that have failed"
        error = Expired("timeout", f"{wait} at {self.transport.failed_endpoint}: {cause}")
        for multiplexer in self._all.values():
            multiplexer.fail_queued(error, time.monotonic() - max(settings.retry_time, settings.silence_time))


def _space_bytes(caller: Caller) -> int:
    return _REQUEST_BYTES_MAX if caller.travels_alone else len(caller.json) + _ENTRY_FRAMING_BYTES
