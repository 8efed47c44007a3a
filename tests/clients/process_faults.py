"""Faults of a node or another process, which last for a `with` block."""

import contextlib
import signal

from harness.servers.millrace_process import suspend


@contextlib.contextmanager
def killed(victim):
    victim.kill()
    yield
    victim.spawn()


@contextlib.contextmanager
def frozen(victim):
    suspend(victim.process)
    try:
        yield
    finally:
        victim.process.send_signal(signal.SIGCONT)
