"""The decision whether to retry, the backoff, and the log of both (docs/contributors/client-rules.md)."""

import asyncio
import logging
import math
import random
import time
from collections.abc import Collection
from typing import Any

from ._transport import Transport
from .errors import AttemptError

logger = logging.getLogger("millrace")

TIMEOUT_MAX = 30.0
"""Timeouts double up to this many seconds."""
TIMEOUT_STEPS = (0.75, 0.25)
"""A timeout is counted in these shares. A blocked event loop uses up only one, so it is not taken for a silent node."""

_DELAY_MIN = 0.01
_DELAY_MAX = 1.0
_ELECTION_TIME = 2.0
_ELECTION_DELAY_MAX = 0.1
_WARNING_INTERVAL = 10.0


class Retrier:
    """Decides on the retries of one call or session. It gives up after `retry_time` seconds without progress."""

    def __init__(self, transport: Transport, retry_time: float) -> None:
        self._transport = transport
        self.retry_time = retry_time
        self._delay = 0.0
        self._failed_at = -math.inf
        self._failing_since: float | None = None
        self._has_warned = False
        self._was_token_rejected = False

    def record_progress(self) -> None:
        if self._has_warned and self._failing_since is not None:
            logger.info("request has recovered after %.1f s", time.monotonic() - self._failing_since)
        self._failing_since = None
        self._has_warned = False
        self._was_token_rejected = False

    def next_delay(self, error: AttemptError) -> float | None:
        """Returns the seconds until the next attempt, or None if there must be none."""
        may_renew_token = callable(self._transport.settings.token) and not self._was_token_rejected
        self._was_token_rejected = error.code == "authn"
        if self._transport.is_closed:
            return None
        if self._was_token_rejected and may_renew_token:
            # Even after the retry time, because a token that has expired during an outage must not end a member.
            return self.back_off(error) or 0.0
        return self.back_off(error) if error.is_retryable else None

    def back_off(self, error: AttemptError) -> float | None:
        """Like `next_delay`, for an error that the caller knows to be temporary."""
        now = time.monotonic()
        if self._failing_since is None:
            self._failing_since = now
            # Sessions that open and then fail at once must not be retried at the shortest delay.
            if now - self._failed_at > _DELAY_MAX:
                self._delay = 0
        self._failed_at = now
        failing_for = now - self._failing_since
        if failing_for >= self.retry_time:
            return None
        delay_max = _ELECTION_DELAY_MAX if failing_for < _ELECTION_TIME else _DELAY_MAX
        self._delay = min(max(2 * self._delay, _DELAY_MIN), delay_max)
        self._log(error, now, failing_for)
        delay = error.retry_after or random.uniform(self._delay / 2, self._delay)
        return min(delay, self.retry_time - failing_for)

    def _log(self, error: AttemptError, now: float, failing_for: float) -> None:
        """Warns of a failure that outlasts an election, because the application would otherwise seem to hang."""
        is_long = error.code == "timeout" or failing_for >= _ELECTION_TIME
        if is_long and now - self._transport.warned_at >= _WARNING_INTERVAL:
            self._transport.warned_at = now
            self._has_warned = True
            logger.warning("request is failing; retrying: %s", error)
        else:
            logger.debug("attempt failed; retrying: %s", error)


async def wait_for_any(futures: Collection[asyncio.Future[Any]], timeout: float) -> None:
    """Waits until one of `futures` is done, or for `timeout` seconds in `TIMEOUT_STEPS`."""
    for share in TIMEOUT_STEPS:
        done, _ = await asyncio.wait(futures, timeout=share * timeout, return_when=asyncio.FIRST_COMPLETED)
        if done:
            return


def doubled(timeout: float) -> float:
    return max(timeout, min(2 * timeout, TIMEOUT_MAX))
