"""Detection of events that the server repeats although their handler has succeeded.

A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but its
commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.
"""

import collections
from typing import NamedTuple

STREAMS_MAX = 10_000
"""Beyond this, the stream with the oldest success is forgotten, so its records can be handled again."""


class Span(NamedTuple):
    """Identifies the records of an event within their stream."""

    generation: int
    first: int
    end: int
    last_timestamp: int
    """A restore of the server can give the same sequence numbers to newer records."""


class HandledSpans:
    """The last successful event of each recent stream."""

    def __init__(self) -> None:
        self._spans: collections.OrderedDict[int, Span] = collections.OrderedDict()

    def add(self, stream_id: int, span: Span) -> None:
        self._spans[stream_id] = span
        self._spans.move_to_end(stream_id)
        if len(self._spans) > STREAMS_MAX:
            self._spans.popitem(last=False)

    def covers(self, stream_id: int, span: Span | None) -> bool:
        """Returns true if the stream's last successful event had all of these records."""
        known = self._spans.get(stream_id)
        if known is None or span is None:
            return False
        is_within = span.end <= known.end and span.first >= known.first
        return is_within and span.generation == known.generation and span.last_timestamp <= known.last_timestamp
