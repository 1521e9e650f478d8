"""The run of a follower: it loads the snapshot, replays the stream until Ctrl-C, and checks the copy.

Exit code 0 means that the copy is equal to Redis. So after Ctrl-C the follower goes on until Redis' writers have stopped
and everything is applied. Then it compares the numbers of keys, and as many keys as it can within a second. The writers are
stopped meanwhile, which is why it does not compare all.

Caveat: the follower knows that it has applied every write of Redis, but not that nobody else has written to the cluster. In a
large database the last checks can miss such a write, and only `--verify` finds it.
"""

import os
import signal
import sqlite3
import tempfile
from contextlib import ExitStack, closing
from typing import IO

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.follow.inbound.batches import describe
from raftcache.migration.follow.inbound.deadlines import DeadlineIndex
from raftcache.migration.follow.inbound.destination import Destination
from raftcache.migration.follow.inbound.replayer import Replayer
from raftcache.migration.follow.inbound.replication import (
    POLL_SECONDS,
    ReplicationLink,
    SourcePosition,
    check_source,
)
from raftcache.migration.follow.progress import FollowProgress
from raftcache.migration.follow.server_time import ServerTime
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.remote import KeyspaceCounts, RemoteRedis
from raftcache.migration.temporary_files import SPACE_HINT, DiskFull
from raftcache.migration.verify import Verification
from raftcache.rdb.encoding import RdbError
from raftcache.rdb.files import read_file
from raftcache.toolkit import signals
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import join_names, note_if_possible, plural, show

MAINTAIN_EVERY_NS = NS_PER_SECOND
QUIET_NS = NS_PER_SECOND
"""How long Redis must have had no writes before its writers count as stopped."""
STOP_WAIT_NS = 30 * NS_PER_SECOND
"""How long after Ctrl-C the follower waits for the writers to stop, or for Redis to come back."""
SAME_SIGNAL_NS = NS_PER_SECOND
"""Signals within this time count as one, because wrappers such as `timeout` deliver a signal twice."""
SPOT_CHECK_SECONDS = 1.0
CLOCK_DIFFERENCE_MS_MAX = 1000
"""Deadlines are times of day, so a TTL is wrong by as much as the clocks of Redis and of the cluster differ."""

_now_ns = SystemClock().monotonic_ns


def follow_redis(source: RemoteRedis, target: Target, output: str, *, yes: bool) -> None:
    """Makes the cluster `target` a copy of `source`, and keeps it up to date until SIGINT, SIGTERM or SIGHUP.

    Raises: `CliError` unless the copy is equal to Redis at the end.
    """
    with ExitStack() as stack:
        stack.enter_context(translate_errors(writes=False))
        admin = stack.enter_context(AdminClient(target))
        source_clock = check_source(source)
        mapping = DatabaseMapping.of(target, source.database)
        follower = stack.enter_context(closing(Follower(source, admin, target, mapping)))
        keys = follower.run(source_clock, yes=yes)
        if clients := source.other_clients():
            note_if_possible(
                f"warning: these clients are still connected to Redis, and must not write again: {join_names(clients)}"
            )
    text = f"raftcache has the same data as Redis: {plural(keys, 'key')}; you can now point the writers at raftcache"
    show(output, "import-follow", {"keys": str(keys), "writes": str(follower.progress.writes)}, text)


class Follower:
    """One run of `raftcache import --follow`."""

    def __init__(self, source: RemoteRedis, admin: AdminClient, target: Target, mapping: DatabaseMapping) -> None:
        self._source = source
        self._link = ReplicationLink(source)
        self.progress = FollowProgress(self._link)
        self._verification = Verification(source, admin, target, mapping)
        self._destination = Destination(admin, target, mapping, self._on_commit)
        self._deadlines = DeadlineIndex(self._destination)
        self._replayer = Replayer(self._destination, self._deadlines, self._between_transactions)
        self._maintained_ns = _now_ns()
        self._stop_ns = 0
        """When the user pressed Ctrl-C, or 0."""
        self._last_write: tuple[int, Command] = 0, []
        """The local monotonic time by which Redis had run the latest write of a client, and that command's first words."""

    def close(self) -> None:
        self._link.close()
        self._deadlines.close()

    def run(self, source_clock: ServerTime, *, yes: bool) -> int:
        """Copies and follows Redis, and returns the number of keys in the end. Raises: `CliError`, `RaftCacheError`."""
        to_replace = self._destination.confirm_emptying(yes=yes)
        note_if_possible("waiting for Redis' snapshot; the destination is not changed until it has arrived")
        stop_signals = signals.signal_handlers((signal.SIGINT, signal.SIGTERM, signal.SIGHUP), self._on_signal)
        with tempfile.TemporaryFile() as snapshot, stop_signals:
            self._link.start(snapshot)
            try:
                self._destination.prepare(to_replace)
                self._check_clocks(source_clock)
                self._load(snapshot)
                return self._check_copy(self._follow())
            except (CliError, RaftCacheError, sqlite3.Error, KeyboardInterrupt) as error:
                note_if_possible("raftcache does not have an exact copy of Redis, so do not switch to it")
                if isinstance(error, sqlite3.Error):
                    raise CliError(f"cannot write to a temporary file: {error}", hint=SPACE_HINT) from error
                raise

    def _on_signal(self, *_: object) -> None:
        self._stop_ns = self._stop_ns or _now_ns()
        if self.progress.applied is None or _now_ns() - self._stop_ns > SAME_SIGNAL_NS:
            raise KeyboardInterrupt

    def _on_commit(self) -> None:
        self._deadlines.raise_if_missed()
        self.progress.maybe_show()

    def _between_transactions(self) -> None:
        """Lets a batch end here, and does the periodic work if it is due."""
        self._destination.end_transaction()
        if _now_ns() - self._maintained_ns >= MAINTAIN_EVERY_NS:
            # After another failure it is worth applying what has arrived, because Redis may be gone for good.
            if (failure := self._link.failure) and (isinstance(failure, DiskFull) or self.progress.applied is None):
                raise failure
            self._destination.flush(even_if_empty=True)
            if self.progress.applied is not None:
                self._deadlines.release_expired(self.progress.applied.clock.time_ms)
            self._deadlines.hold_near()
            self.progress.maybe_show()
            self._maintained_ns = _now_ns()

    def _load(self, snapshot: IO[bytes]) -> None:
        """Queues the keys and libraries of the snapshot, and frees its space."""
        size, replayer = os.fstat(snapshot.fileno()).st_size, self._replayer
        self.progress.loaded_share = lambda: snapshot.tell() / size
        try:
            for saved in read_file(b"", snapshot, lambda code: replayer.replay([b"FUNCTION", b"LOAD", code])):
                self.progress.keys += replayer.load(saved)
        except RdbError as error:
            hint = (
                "this Redis has data or a format that raftcache does not support; "
                "without --follow the import skips such keys"
            )
            raise CliError(f"Redis' snapshot cannot be read: {error}", hint=hint) from error
        snapshot.truncate(0)
        note_if_possible(
            f"copied the snapshot, with {plural(self.progress.keys, 'key')}; following Redis' writes until Ctrl-C"
        )

    def _follow(self) -> SourcePosition:
        """Replays the stream until the user stops the follower or the stream ends, and gives all keys their real TTLs.
        Returns the position that the copy has. Raises: `CliError` if Redis may have later writes.
        """
        while not self._stop_ns and not self._stream_error():
            self._advance()
        if self._stop_ns:
            note_if_possible(
                "finishing as soon as Redis' writers have stopped and all writes are applied; "
                "press Ctrl-C again to abort"
            )
        while not (error := self._stream_error() or self._stop_error()) and not self._is_finished():
            self._advance()
        self._link.stop()
        self._deadlines.release_all()
        self._destination.delete_markers()
        if error:
            raise error
        assert self.progress.applied is not None, "Ctrl-C aborts the run until a position is applied"
        return self.progress.applied

    def _advance(self) -> None:
        """Applies the stream up to the next position, if one arrives soon."""
        self._between_transactions()
        if (position := self._link.next_position()) is None:
            return
        for command in self._link.commands(position):
            self.progress.writes += self._replayer.replay(command)
        self._destination.flush()
        if write := self._replayer.client_write:
            if self._stop_ns and self._last_write[0] <= self._stop_ns + QUIET_NS < position.clock.answered_ns:
                note_if_possible(
                    f"Redis is still receiving writes, such as `{describe(write)}`; "
                    "stop the application that sends them"
                )
            self._last_write, self._replayer.client_write = (position.clock.answered_ns, write), None
        self.progress.applied, self._link.committed_offset = position, position.offset

    def _is_finished(self) -> bool:
        """Returns whether Redis' writers have stopped, and all is applied."""
        assert self.progress.applied is not None
        quiet_ns = max(self._stop_ns, self._last_write[0] + QUIET_NS)
        return self.progress.applied.clock.asked_ns >= quiet_ns and not self._link.has_next_position()

    def _stream_error(self) -> CliError | None:
        """Returns why the stream has ended, once all of it is applied."""
        failure = self._link.failure
        return None if self._link.has_next_position() else failure

    def _stop_error(self) -> CliError | None:
        """Returns an error if the follower has waited too long after Ctrl-C."""
        write_ns, command = self._last_write
        if write_ns > self._stop_ns + STOP_WAIT_NS:
            hint = (
                "stop all applications that write to Redis, including workers and schedulers, before you press Ctrl-C"
            )
            return CliError(f"Redis is still receiving writes, such as `{describe(command)}`", hint=hint)
        assert self.progress.applied is not None
        heard_ns = max(self._stop_ns, self.progress.applied.clock.answered_ns)
        if _now_ns() > heard_ns + STOP_WAIT_NS and not self._link.has_next_position():
            return CliError("Redis does not respond, so its latest writes are unknown", code=ExitCode.UNAVAILABLE)
        return None

    def _check_clocks(self, theirs: ServerTime) -> None:
        if (distance_ms := theirs.distance_ms(self._destination.clock)) > CLOCK_DIFFERENCE_MS_MAX:
            raise CliError(
                f"the clocks of Redis and of the cluster differ by {distance_ms / 1000:.1f} s, and so would all TTLs",
                hint="synchronize the clocks, for example with NTP, and start again",
            )

    def _check_copy(self, position: SourcePosition) -> int:
        """Returns the number of keys in the cluster. Raises: `CliError` if it is not an exact copy of Redis."""
        self._check_clocks(check_source(self._source))
        hint = "nothing else may write to the destination; `raftcache import URL --verify` lists all differences"
        for attempts_left in reversed(range(10)):  # The statistics may miss the last writes for a moment.
            counts = self._destination.count_keys()
            wrong = [each for each, count in counts.items() if not _is_plausible(count, position.key_counts.get(each))]
            if not wrong:
                break
            if not attempts_left:
                raise CliError(
                    f"database {wrong[0]} has a different number of keys in raftcache than in Redis", hint=hint
                )
            signals.sleep(POLL_SECONDS)
        self._verification.run(SPOT_CHECK_SECONDS)
        if self._verification.differing or self._verification.changing:
            raise CliError("the copy differs from Redis", hint=hint)
        return sum(counts.values())


def _is_plausible(count: int, in_redis: KeyspaceCounts | None) -> bool:
    """Returns whether an exact copy may have `count` keys. It lacks those that have expired but are still in Redis."""
    total, expiring = in_redis or (0, 0)
    return total - expiring <= count <= total
