"""Prints the steps of an upgrade test, and records the periods for which it reports the pauses of appends."""

import collections
import contextlib
import functools
import time


def step(function):
    """Marks a function as a step, whose first argument is the deployment. Each call is printed."""

    @functools.wraps(function)
    def run(deployment, *arguments, **options):
        words = [*map(str, arguments), *(f"{name}={value}" for name, value in options.items())]
        seconds = time.monotonic() - deployment.timeline.started
        print(f"{seconds:5.0f} s  {function.__name__} {', '.join(words)}", flush=True)
        return function(deployment, *arguments, **options)

    return run


class Timeline:
    def __init__(self):
        self.started = time.monotonic()
        # The start and the end of each occurrence, by event.
        self.periods = collections.defaultdict(list)

    @contextlib.contextmanager
    def during(self, event):
        start = time.monotonic()
        yield
        self.periods[event].append((start, time.monotonic()))

    def print_pauses(self, writers):
        """Prints the longest wait for an acknowledgement. It depends on the machine, so no test asserts it."""
        print(f"{'Longest pause of appends':<36}{'Events':>7}" + "".join(f"{each.name:>12}" for each in writers))
        for event, periods in sorted(self.periods.items()):
            pauses = [max(writer.longest_wait(*period) for period in periods) for writer in writers]
            print(f"{event:<36}{len(periods):>7}" + "".join(f"{seconds:>10.2f} s" for seconds in pauses))
