"""The results of a member's events, from their end until they are committed."""

import dataclasses
import itertools
from typing import Any

from .errors import RetryLater

# The server's limits.
_COMMIT_ENTRIES_MAX = 1000
_RETRY_DELAY_MAX = 3600
_REASON_BYTES_MAX = 256

_FURTHEST = 0
_REPLAYED = 1
"""A later event that ends before the furthest one. After an election the furthest commits more, after a seek this."""
_FAILED = 2


class Unstarted(Exception):
    """The cause with which a busy member returns an event. It does not raise the attempt."""


@dataclasses.dataclass(slots=True)
class EventOutcome:
    session: int
    stream_id: int
    kind: int
    cursor: str
    end: int = 0
    failure: dict[str, Any] | None = None


class Outcomes:
    """The last cursors and the last failure of each stream."""

    def __init__(self) -> None:
        self._acks: dict[tuple[int, int, int], EventOutcome] = {}
        self._failures: dict[int, EventOutcome] = {}

    def add_ack(self, session: int, stream_id: int, cursor: str, end: int) -> None:
        furthest = self._acks.get((session, stream_id, _FURTHEST))
        kind = _REPLAYED if furthest and end < furthest.end else _FURTHEST
        self._acks[session, stream_id, kind] = EventOutcome(session, stream_id, kind, cursor, end)

    def add_failure(self, session: int, stream_id: int, cursor: str, error: BaseException) -> None:
        failure: dict[str, Any] = {"cursor": cursor}
        if isinstance(error, Unstarted):
            failure["unstarted"] = True
        else:
            failure["reason"] = describe(error).encode(errors="replace")[:_REASON_BYTES_MAX].decode(errors="ignore")
        if isinstance(error, RetryLater):
            failure["delay_ms"] = int(min(max(0, error.delay), _RETRY_DELAY_MAX) * 1000)
        self._failures[stream_id] = EventOutcome(session, stream_id, _FAILED, cursor, failure=failure)

    def remove_failure(self, stream_id: int) -> None:
        self._failures.pop(stream_id, None)

    def commits(self) -> list[list[EventOutcome]]:
        """Returns the outcomes for each request, with the latest session first.

        A request has only one session, because a restore of the server invalidates its cursors together. The streams of
        a Raft group have adjacent IDs, so a group that is unavailable fails few of the requests.
        """
        pending = [*self._acks.values(), *self._failures.values()]
        pending.sort(key=lambda outcome: (-outcome.session, outcome.stream_id, outcome.kind))
        commits = []
        for _, outcomes in itertools.groupby(pending, lambda outcome: outcome.session):
            while commit := list(itertools.islice(outcomes, _COMMIT_ENTRIES_MAX)):
                commits.append(commit)
        return commits

    def forget(self, committed: list[EventOutcome]) -> None:
        """Removes these outcomes, but not those that have replaced them."""
        for outcome in committed:
            key = (outcome.session, outcome.stream_id, outcome.kind)
            if self._acks.get(key) is outcome:
                del self._acks[key]
            elif self._failures.get(outcome.stream_id) is outcome:
                del self._failures[outcome.stream_id]


def describe(error: BaseException) -> str:
    """Returns the reason that operators see. Many exceptions, such as `KeyError`, mean little without their type."""
    try:
        text = str(error)
    except Exception:
        text = ""
    if isinstance(error, RetryLater):
        return text
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
