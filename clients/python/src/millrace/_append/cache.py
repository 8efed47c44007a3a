"""The idle writers of a client. With one of them, a new handle needs no locate, and adds no writer to its stream."""

import collections

from .._transport import Transport
from .writer import Address, Writer

_WRITERS_MAX = 32_768
"""Beyond this number, the least recently used stream loses its writers. A handle still has its last one."""


class WriterCache:
    def __init__(self, transport: Transport) -> None:
        self._tokens = transport.tokens
        self._idle: collections.OrderedDict[Address, list[Writer]] = collections.OrderedDict()
        self._count = 0

    def take(self, address: Address, last_used: Writer | None) -> Writer | None:
        """Returns an idle writer that was created with the current token."""
        writer = last_used
        if writers := self._idle.get(address):
            writer = writers.pop()
            self._count -= 1
            if not writers:
                del self._idle[address]
        if writer is None or not writer.is_idle:
            return None
        writer.is_idle = False
        writer.is_reused = True
        return writer if writer.token_generation == self._tokens.generation else None

    def put(self, writer: Writer) -> None:
        """Adds a writer whose next batch number is unused."""
        writer.is_idle = True
        self._idle.setdefault(writer.address, []).append(writer)
        self._idle.move_to_end(writer.address)
        self._count += 1
        if self._count > _WRITERS_MAX:
            _, evicted = self._idle.popitem(last=False)
            self._count -= len(evicted)
