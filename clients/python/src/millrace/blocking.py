"""The client for programs without asyncio. Each method is that of the async class with the same name.

A background thread performs the I/O. All objects may be used from several threads, except readers and subscriptions.
A client and its streams also work after a fork. The end of the program waits for the records of producers. Under gevent
or eventlet, each call fails with `invalid`.
"""

import concurrent.futures
import contextlib
import copy
import functools
from collections.abc import Awaitable, Callable, Generator, Iterator
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from . import client, consumer, lease, producer, subscription
from ._exits import PROGRAM_IS_ENDING
from ._loop_thread import Call, leave_block, run
from .errors import Error, OutcomeUnknown
from .listing import Listing
from .reader import Reader
from .records import Batch, NewRecord, StoredRecord, StreamError, Trimmed

__all__ = ["Basin", "Client", "Consumer", "Lease", "Producer", "Stream", "Subscription", "Ticket"]

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


class _Wrapper(Generic[A]):
    def __init__(self, wrapped: A) -> None:
        self._wrapped = wrapped


def _wait_for(start: Callable[[], Awaitable[T]]) -> T:
    """Like `run`, for a call whose error can offer a retry."""
    try:
        return run(start)
    except OutcomeUnknown as error:
        raise _with_blocking_retry(error) from error.__cause__


def _leave(wrapped: client.Client | producer.Producer, exception: BaseException | None) -> None:
    """Ends a block that waits for the records of producers."""
    try:
        leave_block(lambda: wrapped.__aexit__(None, exception, None))
    except OutcomeUnknown as error:
        raise _with_blocking_retry(error) from error.__cause__


def _with_blocking_retry(error: OutcomeUnknown) -> OutcomeUnknown:
    """Returns a copy, because a producer raises the same error repeatedly."""
    converted = copy.copy(error)
    if error.retry:
        converted.retry = functools.partial(_wait_for, error.retry)
    return converted


def _blocking(method: Callable[Concatenate[A, P], Awaitable[T]]) -> Callable[Concatenate[_Wrapper[A], P], T]:
    """Returns a method that waits for an async one, and has its parameters and documentation."""

    @functools.wraps(method)
    def call(self: _Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _wait_for(lambda: method(self._wrapped, *args, **kwargs))

    return call


def _wrapping(
    method: Callable[Concatenate[A, P], T], wrap: Callable[[T], U]
) -> Callable[Concatenate[_Wrapper[A], P], U]:
    """Returns a method that wraps the result of one that is not async."""

    @functools.wraps(method)
    async def call_in_loop(wrapped: A, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(method(wrapped, *args, **kwargs))

    return _blocking(call_in_loop)


def _handle(method: Callable[Concatenate[A, P], T], wrap: Callable[[T], U]) -> Callable[Concatenate[_Wrapper[A], P], U]:
    """Like `_wrapping`, for a method that needs no event loop. It saves two switches between threads."""

    @functools.wraps(method)
    def call(self: _Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(method(self._wrapped, *args, **kwargs))

    return call


def _listing(method: Callable[Concatenate[A, P], Listing[T]]) -> Callable[Concatenate[_Wrapper[A], P], Iterator[T]]:
    def iterate(listing: Listing[T]) -> Iterator[T]:
        while items := run(listing.next_page):
            yield from items

    return _handle(method, iterate)


class Ticket(_Wrapper[producer.Ticket]):
    def result(self) -> int:
        """Returns the record's sequence number once it is durable, or raises `Error`."""
        return _wait_for(lambda: self._wrapped)


class Producer(_Wrapper[producer.Producer]):
    """See `millrace.Producer`. Use it in `with`."""

    flush = _blocking(producer.Producer.flush)
    close = _blocking(producer.Producer.close)

    def send(self, record: NewRecord) -> Ticket:
        """Queues a record, and then waits while the buffer is full."""
        try:
            ticket = self._wrapped.send_nowait(record)
        except Error as error:
            if isinstance(error.__cause__, OutcomeUnknown):
                raise error from _with_blocking_retry(error.__cause__)
            raise
        if PROGRAM_IS_ENDING.is_set():
            # The ticket and the log report a failure.
            with contextlib.suppress(Error):
                run(self._wrapped.flush)
        elif self._wrapped.is_full:
            run(self._wrapped.wait_for_room)
        return Ticket(ticket)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        _leave(self._wrapped, exception)


class Lease(_Wrapper[lease.Lease]):
    """See `millrace.Lease`. Use it in `with`. The background thread renews it, whatever the caller does meanwhile."""

    lost = _blocking(lease.Lease.lost)
    release = _blocking(lease.Lease.release)

    @property
    def token(self) -> str:
        return self._wrapped.token

    @property
    def generation(self) -> int:
        return self._wrapped.generation

    @property
    def is_held(self) -> bool:
        return self._wrapped.is_held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        leave_block(lambda: self._wrapped.__aexit__(None, exception, None))


def _acquiring(
    method: Callable[Concatenate[A, P], Awaitable[lease.Lease]],
) -> Callable[Concatenate[_Wrapper[A], P], Lease]:
    @functools.wraps(method)
    async def acquire(wrapped: A, /, *args: P.args, **kwargs: P.kwargs) -> Lease:
        return Lease(await method(wrapped, *args, **kwargs))

    return _blocking(acquire)


class Subscription(_Wrapper[subscription.Subscription]):
    """See `millrace.Subscription`. Use it in `with`."""

    def __enter__(self) -> Self:
        run(self._wrapped.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        leave_block(self._wrapped.__aexit__)

    def __iter__(self) -> Iterator[Batch | Trimmed | StreamError]:
        return self

    def __next__(self) -> Batch | Trimmed | StreamError:
        return run(self._wrapped.__anext__)


def _running(method: Callable[Concatenate[A, P], Awaitable[None]]) -> Callable[Concatenate["Consumer", P], None]:
    def call(self: "Consumer", /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Like `millrace.Consumer.run`, but it ends after `stop` or Ctrl-C, once the running handlers have finished."""
        wrapped: Any = self._wrapped
        running = Call(lambda: method(wrapped, *args, **kwargs))
        try:
            while not self._is_stopped and not running.done():
                concurrent.futures.wait([running], timeout=0.1)
        finally:
            running.interrupt()
            try:
                concurrent.futures.wait([running])
            finally:
                running.interrupt()
        if not running.cancelled():
            running.result()

    return call


class Consumer(_Wrapper[consumer.Consumer]):
    """See `millrace.Consumer`."""

    _is_stopped = False

    ensure = _blocking(consumer.Consumer.ensure)
    describe = _blocking(consumer.Consumer.describe)
    seek = _blocking(consumer.Consumer.seek)
    delete = _blocking(consumer.Consumer.delete)
    run = _running(consumer.Consumer.run)

    def stop(self) -> None:
        """Makes `run` return, now and in later calls. A signal handler or another thread may call this."""
        self._is_stopped = True


def _iterate(reader: Reader) -> Generator[StoredRecord, None, None]:
    while records := run(reader.next_batch):
        yield from records


class Stream(_Wrapper[client.Stream]):
    """See `millrace.Stream`."""

    ensure = _blocking(client.Stream.ensure)
    describe = _blocking(client.Stream.describe)
    config = _blocking(client.Stream.config)
    configure = _blocking(client.Stream.configure)
    delete = _blocking(client.Stream.delete)
    trim = _blocking(client.Stream.trim)
    tail = _blocking(client.Stream.tail)
    append = _blocking(client.Stream.append)
    fence = _blocking(client.Stream.fence)
    acquire_lease = _acquiring(client.Stream.acquire_lease)
    describe_lease = _blocking(client.Stream.describe_lease)
    clear_epoch = _blocking(client.Stream.clear_epoch)
    producer = _wrapping(client.Stream.producer, Producer)
    read = _wrapping(client.Stream.read, _iterate)

    @property
    def name(self) -> str:
        return self._wrapped.name


class Basin(_Wrapper[client.Basin]):
    """See `millrace.Basin`."""

    ensure = _blocking(client.Basin.ensure)
    delete = _blocking(client.Basin.delete)
    streams = _listing(client.Basin.streams)
    consumers = _listing(client.Basin.consumers)
    stream = _handle(client.Basin.stream, Stream)
    consumer = _wrapping(client.Basin.consumer, Consumer)
    subscribe = _wrapping(client.Basin.subscribe, Subscription)

    @property
    def name(self) -> str:
        return self._wrapped.name


def _constructing(construct: Callable[P, A]) -> Callable[Concatenate[_Wrapper[A], P], None]:
    def initialize(self: _Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> None:
        self._wrapped = construct(*args, **kwargs)

    return initialize


class Client(_Wrapper[client.Client]):
    """See `millrace.Client`, which describes the arguments. Use it in `with`, or call `close`."""

    __init__ = _constructing(client.Client)
    basin = _handle(client.Client.basin, Basin)
    basins = _listing(client.Client.basins)
    issue_token = _blocking(client.Client.issue_token)
    revoke_token = _blocking(client.Client.revoke_token)
    close = _blocking(client.Client.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        _leave(self._wrapped, exception)
