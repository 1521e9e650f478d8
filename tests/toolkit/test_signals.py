"""Long waits that a signal ends."""

import signal
import threading

import pytest

from raftcache.toolkit.signals import interrupt_on_termination, sleep


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_a_signal_that_another_thread_receives_ends_the_sleep() -> None:
    """Such a signal does not interrupt the system call of the main thread."""
    sender = threading.Timer(0.1, signal.raise_signal, [signal.SIGTERM])
    with interrupt_on_termination(), pytest.raises(KeyboardInterrupt):
        sender.start()
        sleep(3600)
    sender.join()
