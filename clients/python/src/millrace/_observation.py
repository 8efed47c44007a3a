"""Reports attempts to the application's hook, and names what a timeout was waiting for.

Without a hook, there is no `Observer`, so no clock is read and no context is copied.
"""

import contextlib
import contextvars
import time
import urllib.parse
from collections.abc import Callable, Iterator

from ._retry import logger
from ._settings import Settings
from ._transport import Request
from .attempt import Attempt
from .errors import AttemptError

_OPERATIONS = {
    "GET basins": "ListBasins",
    "POST basins": "CreateBasin",
    "GET basins/*": "GetBasin",
    "DELETE basins/*": "DeleteBasin",
    "GET streams": "ListStreams",
    "POST streams": "CreateStream",
    "GET streams/*": "GetStream",
    "PATCH streams/*": "ReconfigureStream",
    "DELETE streams/*": "DeleteStream",
    "GET streams/*/description": "DescribeStream",
    "POST streams/*/locate": "Locate",
    "GET streams/*/records": "ReadSession",
    "GET streams/*/records/tail": "CheckTail",
    "POST streams/*/lease": "AcquireLease",
    "PUT streams/*/lease": "RenewLease",
    "DELETE streams/*/lease": "ReleaseLease",
    "GET streams/*/lease": "GetLease",
    "POST streams/*/epoch/clear": "ClearEpoch",
    "GET consumers": "ListConsumers",
    "POST consumers": "CreateConsumer",
    "GET consumers/*": "GetConsumer",
    "DELETE consumers/*": "DeleteConsumer",
    "POST consumers/*/seek": "SeekConsumer",
    "POST consumers/*/commit": "Commit",
    "GET subscription": "Subscribe",
    "POST access-tokens": "IssueAccessToken",
    "DELETE access-tokens/*": "RevokeAccessToken",
    "GET locations": "ListLocations",
    "GET admin/*": "Ping",
    "GET health": "Ping",
}
"""By the method and the path, in which `*` stands for a name."""
_AWAITED = {
    "Append": "the acknowledgement of an append",
    "Locate": "the location of a stream",
    "ReadSession": "records",
    "Subscribe": "events",
}
_UNOBSERVED = contextlib.nullcontext()


def operation_of(request: Request) -> str:
    """Returns the name of the gRPC method that corresponds to a request."""
    collection, *rest = _segments(request)
    route = f"{request.method} " + "/".join([collection, "*", *rest[1:]] if rest else [collection])
    return _OPERATIONS.get(route, route)


def silence_error(endpoint: str, seconds: float, operation: str) -> AttemptError:
    awaited = _AWAITED.get(operation, f"the response to {operation}")
    reason = f"the node has sent nothing for {seconds:.1f} s"
    return AttemptError("timeout", f"{reason}; the client was waiting for {awaited} from {endpoint}")


class Observer:
    """Observes the attempts of one operation. The hook runs in `context`, by default a copy of the current one."""

    def __init__(
        self,
        settings: Settings,
        operation: str,
        basin: str | None,
        stream: str | None,
        *,
        is_read_only: bool,
        context: contextvars.Context | None = None,
    ) -> None:
        assert settings.on_attempt
        self.hook: Callable[[Attempt], object] = settings.on_attempt
        self.silence_time = settings.silence_time
        self.operation = operation
        self.basin = basin
        self.stream = stream
        self.is_read_only = is_read_only
        self.context = contextvars.copy_context() if context is None else context


class Observation:
    """An attempt in progress."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._start = time.time()
        self._started_at = time.monotonic()
        self._sent_at: float | None = None
        self._endpoint: str | None = None

    def send(self, endpoint: str) -> None:
        """Records that the attempt leaves the queue."""
        self._endpoint = endpoint
        self._sent_at = time.monotonic()

    def abandon(self) -> None:
        """Ends an attempt whose result the client no longer awaits."""
        open_time = 0.0 if self._sent_at is None else time.monotonic() - self._sent_at
        if self._endpoint and open_time >= self._observer.silence_time:
            self.end(silence_error(self._endpoint, open_time, self._observer.operation))
        else:
            self.end(AttemptError("aborted", "the client has stopped waiting for the attempt"))

    def end(self, error: AttemptError | None = None) -> None:
        observer = self._observer
        now = time.monotonic()
        can_have_effect = self._endpoint is not None and not observer.is_read_only
        is_unknown = can_have_effect and error and (error.may_have_effect or error.code == "aborted")
        attempt = Attempt(
            operation=observer.operation,
            basin=observer.basin,
            stream=observer.stream,
            node=self._endpoint and _address(self._endpoint),
            start=self._start,
            duration=now - self._started_at,
            queue_time=(now if self._sent_at is None else self._sent_at) - self._started_at,
            error=error.final("unknown" if is_unknown else "no_effect") if error else None,
        )
        try:
            observer.context.run(observer.hook, attempt)
        except Exception:
            # The attempts of other callers can be in the same request.
            logger.exception("the hook on_attempt has failed")


def observing(settings: Settings, request: Request, endpoint: str) -> contextlib.AbstractContextManager[None]:
    """Reports the block as one attempt of a request. A probe is not the application's request."""
    if settings.on_attempt is None or (operation := operation_of(request)) == "Ping":
        return _UNOBSERVED
    collection, *rest = _segments(request)
    stream = urllib.parse.unquote(rest[0]) if collection == "streams" and rest else None
    basin = None if stream is None else request.headers["s2-basin"]
    is_read_only = request.method == "GET" or operation == "Locate"
    observation = Observation(Observer(settings, operation, basin, stream, is_read_only=is_read_only))
    observation.send(endpoint)
    return _ending(observation)


@contextlib.contextmanager
def _ending(observation: Observation) -> Iterator[None]:
    try:
        yield
    except AttemptError as error:
        observation.end(error)
        raise
    except BaseException:
        observation.abandon()
        raise
    observation.end()


def _segments(request: Request) -> list[str]:
    return request.path.partition("?")[0].split("/")[1:]


def _address(endpoint: str) -> str:
    url = urllib.parse.urlsplit(endpoint)
    return url.netloc if url.port else f"{url.netloc}:{443 if url.scheme == 'https' else 80}"
