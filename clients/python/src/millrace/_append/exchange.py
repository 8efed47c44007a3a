"""One request of the multiplexed append, `POST /v1/appends`. Its response has a line for each entry."""

import dataclasses
import json
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from .._observation import Observation
from .._retry import TIMEOUT_STEPS
from .._transport import Request, Route, Transport
from ..errors import AttemptError, decoding

_LINE_BYTES_MAX = 1 << 20


class Caller(Protocol):
    """The entry to which an attempt belongs."""

    json: bytes
    """The fields of the entry, without its ID and the braces."""
    group: int
    """The Raft group of the stream. For a locate, a negative number that stands for its basin."""
    is_locate: bool
    travels_alone: bool

    def before_send(self, attempt: "Attempt") -> None:
        """The token of the request is known. The entry may still fail the attempt."""

    def on_result(self, attempt: "Attempt", line: Any) -> None: ...

    def on_error(self, attempt: "Attempt", error: AttemptError) -> None: ...

    def on_delay(self) -> None:
        """Most of the silence time has passed. Until now, the entry has needed no timer of its own."""


@dataclasses.dataclass(eq=False, slots=True)
class Attempt:
    """One attempt of an entry. It is queued until it has an exchange."""

    caller: Caller
    queued_at: float
    observation: Observation | None
    is_open: bool = True
    exchange: "Exchange | None" = None
    id: int = 0

    def fail(self, error: AttemptError) -> None:
        if self.is_open:
            self.is_open = False
            self.caller.on_error(self, error)


class SharedRejection(AttemptError):
    """A request was rejected for its size or its syntax, which may be the fault of another entry."""


class Exchange:
    """Sends `attempts`. It calls `release` for each one when that has a result, has failed or is abandoned."""

    def __init__(
        self, transport: Transport, route: Route, attempts: Sequence[Attempt], release: Callable[[Attempt], None]
    ) -> None:
        self._transport = transport
        self._release = release
        self._unanswered = dict(enumerate(attempts, 1))
        self._is_shared = len(attempts) > 1
        for number, attempt in self._unanswered.items():
            attempt.exchange = self
            attempt.id = number
            if attempt.observation:
                attempt.observation.send(route.pool.endpoint)
        body = b'{"entries":[%s]}' % b",".join([b'{"id":%d,%s}' % (each.id, each.caller.json) for each in attempts])
        self.route = route
        self.size_bytes = len(body)
        self.started_at = time.monotonic()
        self.is_too_large = False
        self.task = transport.spawn(self._run(Request("POST", "/appends", {}, body)))
        self.task.add_done_callback(self._end)
        self._timer = transport.loop.call_later(TIMEOUT_STEPS[0] * transport.settings.silence_time, self._report_delay)

    def abandon(self, attempt: Attempt) -> None:
        """Ignores the result of an open attempt. The last one closes the connection."""
        self._release(self._unanswered.pop(attempt.id))
        if not self._unanswered:
            self.task.cancel()

    async def _run(self, request: Request) -> None:
        try:
            await self._receive(request)
        except AttemptError as error:
            self._transport.report(self.route.pool, error)
            self.is_too_large = error.status == 413
            self._fail(self._explain(error))

    async def _receive(self, request: Request) -> None:
        endpoint = self.route.pool.endpoint
        async with self._transport.send(self.route, request) as response:
            if response.content_type != "application/x-ndjson":
                raise AttemptError("invalid_response", f"{endpoint} is not a Millrace server; check the endpoint")
            rest = b""
            while chunk := await response.content.readany():
                *lines, rest = (rest + chunk).split(b"\n")
                with decoding():
                    for line in json.loads(b"[%s]" % b",".join(lines)):
                        self._deliver(line)
                if len(rest) > _LINE_BYTES_MAX:
                    raise AttemptError("invalid_response", f"{endpoint} has sent a result of more than 1 MiB")
                if not self._unanswered and not response.content.at_eof():
                    self._close_soon()
        if self._unanswered:
            raise AttemptError("transport", f"{endpoint} has ended its response before the last result")

    def _deliver(self, line: Any) -> None:
        if (attempt := self._unanswered.get(line["id"])) is None:
            return
        if "error" in line:
            error = AttemptError.parse(json.dumps(line["error"]), int(line["status"]))
            error.retry_after = line.get("retry_after_ms", 0) / 1000
            if error.code == "authn":
                self._transport.tokens.reject(self.route.token)
            attempt.fail(error)
        else:
            attempt.caller.on_result(attempt, line)
            attempt.is_open = False
        self._release(self._unanswered.pop(attempt.id))

    def _explain(self, error: AttemptError) -> AttemptError:
        """Returns what the failure of the whole request means for each entry."""
        if error.status == 404:
            advice = "upgrade the servers to Millrace 0.8.0 or newer, or check the endpoint"
            return AttemptError("not_implemented", f"{self.route.pool.endpoint} lacks POST /v1/appends; {advice}", 404)
        if error.status in (400, 413, 422) and self._is_shared:
            return SharedRejection("invalid", error.message, error.status)
        return error

    def _close_soon(self) -> None:
        """Limits the wait for the end of the response, without which the connection cannot be used again."""
        self._timer.cancel()
        self._timer = self._transport.loop.call_later(self._transport.settings.silence_time, self.task.cancel)

    def _report_delay(self) -> None:
        for attempt in self._unanswered.values():
            attempt.caller.on_delay()

    def _end(self, _: object) -> None:
        self._timer.cancel()
        if self._unanswered:
            self._fail(AttemptError("transport", f"the connection to {self.route.pool.endpoint} was closed"))

    def _fail(self, error: AttemptError) -> None:
        for attempt in self._unanswered.values():
            attempt.fail(error)
            self._release(attempt)
        self._unanswered.clear()
