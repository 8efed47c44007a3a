"""The faults of a real object store, for the endpoints of `fake_s3`: long-tailed latency, throttling and lost requests.

    endpoint.faults.latency = Latency(seconds=0.03, listing_seconds=0.1)
    endpoint.faults.throttle(seconds=3)
    loss = endpoint.faults.lose_next(lambda request: request.operation == "PUT")

Amazon expects clients to repeat slow and throttled requests:
https://docs.aws.amazon.com/AmazonS3/latest/userguide/optimizing-performance-design-patterns.html
"""

import collections
import dataclasses
import math
import random
import threading
import time
from collections.abc import Callable


@dataclasses.dataclass(frozen=True)
class Latency:
    """The time that a request takes. A share of `slow_share` takes `slow_factor` times as long."""

    seconds: float = 0
    # The default is `seconds`.
    listing_seconds: float | None = None
    slow_share: float = 0.01
    slow_factor: float = 10


@dataclasses.dataclass
class Loss:
    """An order to leave one request without a response."""

    matches: Callable[[object], bool]
    # If True, the request takes effect, and only its response is lost.
    is_applied: bool
    # Set when a request has matched.
    occurred: threading.Event = dataclasses.field(default_factory=threading.Event)


class Faults:
    """The faults of one endpoint. There are none at first, and all can be changed while the endpoint runs."""

    def __init__(self, seed: int = 1) -> None:
        self.latency = Latency()
        # The share of all requests that get no response. Half of them take effect.
        self.lost_share = 0.0
        # The number of requests that were "slow", "throttled", "lost" and "conflicted".
        self.counts: collections.Counter[str] = collections.Counter()
        self._random = random.Random(seed)
        self._lock = threading.Lock()
        self._losses: list[Loss] = []
        self._throttled_until = 0.0
        self._is_throttled: Callable[[object], bool] = lambda _: True

    def throttle(self, seconds: float = math.inf, matches: Callable[[object], bool] = lambda _: True) -> None:
        """Refuses the matching requests for `seconds` from now, with the service's status. 0 ends the period."""
        with self._lock:
            self._throttled_until = time.monotonic() + seconds
            self._is_throttled = matches

    def lose_next(self, matches: Callable[[object], bool] = lambda _: True, *, is_applied: bool = False) -> Loss:
        """Leaves the next matching request without a response. Its connection stays open until the client closes it."""
        loss = Loss(matches, is_applied)
        with self._lock:
            self._losses.append(loss)
        return loss

    def apply(self, request) -> bool:
        """Delays `request`, and may refuse or lose it. Returns True if the bucket must not execute it."""
        with self._lock:
            delay = self._draw_delay(request)
            is_throttled = time.monotonic() < self._throttled_until and self._is_throttled(request)
            loss = None if is_throttled else self._draw_loss(request)
            self.counts["throttled"] += is_throttled
            self.counts["lost"] += loss is not None
        if delay:
            time.sleep(delay)
        if is_throttled:
            return request.throttle()
        if loss is None:
            return False
        request.is_response_lost = True
        loss.occurred.set()
        return not loss.is_applied

    def _draw_delay(self, request) -> float:
        latency = self.latency
        has_own_latency = request.operation == "LIST" and latency.listing_seconds is not None
        seconds = latency.listing_seconds if has_own_latency else latency.seconds
        if seconds and self._random.random() < latency.slow_share:
            self.counts["slow"] += 1
            return seconds * latency.slow_factor
        return seconds

    def _draw_loss(self, request) -> Loss | None:
        for index, loss in enumerate(self._losses):
            if loss.matches(request):
                return self._losses.pop(index)
        if self._random.random() < self.lost_share:
            return Loss(lambda _: True, is_applied=self._random.random() < 0.5)
        return None
