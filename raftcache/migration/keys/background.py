"""Sends a batch in a thread while the caller prepares the next one. Preparing and sending take about equally long."""

import threading
from collections.abc import Callable

from raftcache.toolkit.signals import TIMEOUT_SECONDS_MAX


class BackgroundCall:
    """Runs one call at a time in a thread, so calls keep their order. The next `start` or `wait` raises a call's error."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def start(self, call: Callable[[], None]) -> None:
        """Waits for the previous call, and starts `call`."""
        self.wait()
        # A daemon, so that Ctrl-C does not wait for a cluster that is down.
        self._thread = threading.Thread(target=self._run, args=(call,), name="batch", daemon=True)
        self._thread.start()

    def wait(self) -> None:
        """Waits for the call that is running, if any. Inside that call it does nothing."""
        if self._thread is None or self._thread is threading.current_thread():
            return
        while self._thread.is_alive():
            self._thread.join(TIMEOUT_SECONDS_MAX)
        error, self._thread, self._error = self._error, None, None
        if error is not None:
            raise error

    def _run(self, call: Callable[[], None]) -> None:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - `wait` raises it in the caller's thread
            self._error = error
