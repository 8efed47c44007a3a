"""Detection of events that the server repeats although their handler has succeeded.

A reconnection or an election restarts a stream at its committed position. A long job has often ended by then, but its
commit has not arrived yet. See the rule "Repeats" in docs/contributors/client-rules.md.
"""

import collections
from typing import NamedTuple

STREAMS_MAX = 10_000
"""Beyond this, the stream with the oldest success is forgotten, so its records can be handled again."""
SPANS_MAX = 8
"""For each stream. The quick jobs behind a long one can end before its repeat arrives."""


class Span(NamedTuple):
    """Identifies the records of an event within their stream."""

    generation: int
    first: int
    end: int
    last_timestamp: int
    """A restore of the server can give the same sequence numbers to newer records."""

    def covers(self, other: "Span") -> bool:
        is_within = other.first >= self.first and other.end <= self.end
        return is_within and other.generation == self.generation and other.last_timestamp <= self.last_timestamp


class HandledSpans:
    """The last successful events of each recent stream."""

    def __init__(self) -> None:
        self._spans: collections.OrderedDict[int, list[Span]] = collections.OrderedDict()

    def add(self, stream_id: int, span: Span) -> None:
        """Once an earlier event has run again, the later ones must do so too."""
        known = self._spans.pop(stream_id, None)
        continues = known and known[-1].generation == span.generation and known[-1].end <= span.first
        self._spans[stream_id] = [*known[1 - SPANS_MAX :], span] if known and continues else [span]
        if len(self._spans) > STREAMS_MAX:
            self._spans.popitem(last=False)

    def covers(self, stream_id: int, span: Span | None) -> bool:
        """Returns true if one of the stream's last successful events had all of these records."""
        known = self._spans.get(stream_id)
        if known is None or span is None or span.end > known[-1].end:
            return False
        return any(each.covers(span) for each in known)
