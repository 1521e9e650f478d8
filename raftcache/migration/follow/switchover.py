"""Decides when a follower may end. After Ctrl-C it goes on until the source's writers have stopped and all is applied."""

import signal
from contextlib import AbstractContextManager

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.toolkit import signals
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import note_if_possible

QUIET_NS = NS_PER_SECOND
"""How long the source must have had no writes before its writers count as stopped."""
STOP_WAIT_NS = 30 * NS_PER_SECOND
"""How long after Ctrl-C the follower waits for the writers to stop, or for a server to come back."""
SAME_SIGNAL_NS = NS_PER_SECOND
"""Signals within this time count as one, because wrappers such as `timeout` deliver a signal twice."""
OUTAGE_NS_MAX = 300 * NS_PER_SECOND
"""How long the follower waits for either side to come back."""

_now_ns = SystemClock().monotonic_ns


class Switchover:
    """The end of one run of a follower, whose source is called `source` in messages. Times are local and monotonic."""

    def __init__(self, source: str) -> None:
        self.requested_ns = 0
        """When the user pressed Ctrl-C, or 0."""
        self.has_copy = False
        """Whether the first copy is complete. Until then, Ctrl-C aborts the run."""
        self._source = source
        self._is_announced = False
        self._written_ns = 0
        """The time by which the source had run the latest write of a client."""
        self._write = ""

    def on_signals(self) -> AbstractContextManager[None]:
        """Lets SIGINT, SIGTERM and SIGHUP request the switchover while the block runs. A second signal aborts."""
        return signals.signal_handlers((signal.SIGINT, signal.SIGTERM, signal.SIGHUP), self._on_signal)

    def _on_signal(self, *_: object) -> None:
        self.requested_ns = self.requested_ns or _now_ns()
        if not self.has_copy or _now_ns() - self.requested_ns > SAME_SIGNAL_NS:
            raise KeyboardInterrupt

    def note_write(self, by_ns: int, description: str) -> None:
        """Notes that a client has written to the source before `by_ns`. Expiry does not count."""
        was_quiet = self.requested_ns and self._written_ns <= self.requested_ns + QUIET_NS < by_ns
        self._written_ns, self._write = by_ns, description
        if was_quiet:
            note_if_possible(f"{self._still_written()}; stop the application that sends them")

    def is_due(self, as_of_ns: int) -> bool:
        """Returns whether the follower may end, given that it has applied all writes up to `as_of_ns`.

        Raises: `CliError` if the writers have not stopped in time.
        """
        if not self.requested_ns:
            return False
        if not self._is_announced:
            self._is_announced = True
            note_if_possible(
                f"finishing as soon as the writers of {self._source} have stopped and all writes are applied; "
                "press Ctrl-C again to abort"
            )
        if self._written_ns > self.requested_ns + STOP_WAIT_NS:
            hint = f"stop all applications that write to {self._source}, including workers and schedulers, before you press Ctrl-C"
            raise CliError(self._still_written(), hint=hint)
        return as_of_ns >= max(self.requested_ns, self._written_ns + QUIET_NS)

    def check_silence(self, server: str, heard_ns: int) -> None:
        """Raises `CliError` if the user has waited too long for `server`, which has not responded since `heard_ns`."""
        if self.requested_ns and _now_ns() > max(self.requested_ns, heard_ns) + STOP_WAIT_NS:
            message = f"{server} does not respond, so the copy may lack the latest writes"
            raise CliError(message, code=ExitCode.UNAVAILABLE)

    def _still_written(self) -> str:
        return f"{self._source} is still receiving writes, such as {self._write}"
