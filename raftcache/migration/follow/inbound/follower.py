"""The run of a follower: it loads the snapshot, replays the stream until Ctrl-C, and checks the copy.

Exit code 0 means that the copy is equal to Redis. The seal proves that nobody else has written, and the markers that each
write was applied once and without an error. Against a command that the two servers run differently, the follower also
compares the numbers of keys and a sample. The writers are stopped meanwhile, so it compares all keys only after a command
that Redis is known to replicate inexactly.
"""

import os
import sqlite3
import tempfile
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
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
from raftcache.migration.follow.progress import FollowProgress, Lag
from raftcache.migration.follow.server_time import check_clocks, read_clock
from raftcache.migration.follow.switchover import Switchover
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.remote import KeyspaceCounts, RemoteRedis
from raftcache.migration.temporary_files import SPACE_HINT, DiskFull
from raftcache.migration.verify import Verification
from raftcache.rdb.encoding import RdbError
from raftcache.rdb.files import FileKey, check_file, read_file
from raftcache.toolkit import signals
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import format_bytes, join_names, note_if_possible, plural, printable, show

MAINTAIN_EVERY_NS = NS_PER_SECOND
MERGE_NS_MAX = NS_PER_SECOND
"""How long the follower goes on reading the stream that is waiting, before it commits all and notes how far it has come."""

_now_ns = SystemClock().monotonic_ns


def follow_redis(source: RemoteRedis, target: Target, output: str, *, yes: bool) -> None:
    """Makes the cluster `target` a copy of `source`, and keeps it up to date until SIGINT, SIGTERM or SIGHUP.

    Raises: `CliError` unless the copy is equal to Redis at the end.
    """
    with _checked_follower(source, target) as follower:
        keys = follower.run(yes=yes)
        if clients := source.other_clients():
            note_if_possible(
                f"warning: these clients are still connected to Redis, and must not write again: {join_names(clients)}"
            )
    text = f"raftcache has the same data as Redis: {plural(keys, 'key')}; you can now point the writers at raftcache"
    show(output, "import-follow", {"keys": str(keys), "writes": str(follower.writes)}, text)


def check_following(source: RemoteRedis, target: Target) -> None:
    """Raises the `CliError` with which `follow_redis` would refuse to start, if any. It changes nothing."""
    with _checked_follower(source, target):
        pass


@contextmanager
def _checked_follower(source: RemoteRedis, target: Target) -> Iterator["Follower"]:
    with translate_errors(writes=False), AdminClient(target) as admin:
        check_source(source)
        with closing(Follower(source, admin, target, DatabaseMapping.of(target, source.database))) as follower:
            follower.check()
            yield follower


class Follower:
    """One run of `raftcache import --follow`."""

    def __init__(self, source: RemoteRedis, admin: AdminClient, target: Target, mapping: DatabaseMapping) -> None:
        self.writes = 0
        """The number of commands in the stream that have been handled."""
        self._source = source
        self._cluster = NamespaceCommands(admin, "")
        self._link = ReplicationLink(source)
        self._switchover = Switchover("Redis")
        self._progress = FollowProgress("Redis", "raftcache", format_bytes, self._lag)
        self._verification = Verification(source, admin, target, mapping)
        self._destination = Destination(admin, target, mapping, self._on_commit)
        self._deadlines = DeadlineIndex(self._destination)
        self._replayer = Replayer(self._destination, self._deadlines, self._between_transactions, self._on_omitted)
        self._omitted: dict[str, str] = {}
        """The features that raftcache lacks and the copy goes on without, each with a message that names one key."""
        self._maintained_ns = _now_ns()
        self._keys = 0
        """The number of the snapshot's keys that have been handled."""
        self._loaded_share: Callable[[], float] = float
        self._applied: SourcePosition | None = None
        """The latest position that the cluster has committed, or None while the snapshot is loaded."""

    def close(self) -> None:
        self._link.close()
        self._destination.close()
        self._deadlines.close()

    def check(self) -> None:
        """Raises `CliError` if the cluster cannot be the destination."""
        self._destination.check()
        self._check_clocks()

    def run(self, *, yes: bool) -> int:
        """Copies and follows Redis, and returns the number of keys in the end. Raises: `CliError`, `RaftCacheError`."""
        deletes_data = self._destination.confirm_emptying(yes=yes)
        note_if_possible("waiting for Redis' snapshot; the destination is not changed until it has arrived")
        with tempfile.TemporaryFile() as snapshot, self._switchover.on_signals():
            self._link.start(snapshot)
            self._check_snapshot(snapshot, reads_keys=deletes_data)
            try:
                self._destination.prepare()
                self._load(snapshot)
                keys = self._check_copy(self._follow())
            except (CliError, RaftCacheError, sqlite3.Error, KeyboardInterrupt) as error:
                note_if_possible("raftcache does not have an exact copy of Redis, so do not switch to it")
                if isinstance(error, sqlite3.Error):
                    raise CliError(f"cannot write to a temporary file: {error}", hint=SPACE_HINT) from error
                raise
        if self._omitted:
            hint = "\n".join(
                [*self._omitted.values(), "everything else is equal; switch only if you can do without this"]
            )
            raise CliError("Redis uses a feature that cannot be copied", hint=hint)
        return keys

    def _on_omitted(self, key: bytes | None, feature: str) -> None:
        if feature not in self._omitted:
            self._omitted[feature] = f"left out{'' if key is None else f' of the key {printable(key[:80])}'}: {feature}"
            note_if_possible(f"warning: {self._omitted[feature]}")

    def _lag(self) -> Lag | str:
        if (applied := self._applied) is None:
            return f"copied {plural(self._keys, 'key')}, {self._loaded_share():.0%} of the snapshot"
        awaited = "" if self._link.is_connected else "Redis"
        return Lag(applied.clock.asked_ns, self._link.source_offset, applied.offset, self.writes, awaited)

    def _on_commit(self) -> None:
        self._deadlines.raise_if_missed()
        self._progress.maybe_show()

    def _between_transactions(self) -> None:
        """Lets a batch end here, and does the periodic work if it is due."""
        self._destination.end_transaction()
        if _now_ns() - self._maintained_ns >= MAINTAIN_EVERY_NS:
            # After another failure it is worth applying what has arrived, because Redis may be gone for good.
            if (failure := self._link.failure) and (isinstance(failure, DiskFull) or self._applied is None):
                raise failure
            self._destination.flush(reads_clock=True)
            if self._applied is not None:
                self._deadlines.release_expired(self._applied.clock.time_ms)
            self._deadlines.hold_near()
            self._progress.maybe_show()
            self._maintained_ns = _now_ns()

    # --- The snapshot -------------------------------------------------------------------------------------------------

    def _check_snapshot(self, snapshot: IO[bytes], *, reads_keys: bool) -> None:
        """Raises `CliError` if the snapshot is damaged, or with `reads_keys` if it has anything that cannot be copied.
        That takes a fraction of the time of the copy, and is worth it if the copy begins by deleting data.
        """
        with _reading_snapshot():
            check_file(snapshot)
            for saved in self._followed_keys(snapshot, lambda code: None) if reads_keys else ():
                if isinstance(saved.content, Iterator):
                    deque(saved.content, maxlen=0)
        snapshot.seek(0)

    def _load(self, snapshot: IO[bytes]) -> None:
        """Queues the keys and libraries of the snapshot, and frees its space."""
        size, replayer = os.fstat(snapshot.fileno()).st_size, self._replayer
        self._loaded_share = lambda: snapshot.tell() / size
        with _reading_snapshot():
            for saved in self._followed_keys(snapshot, lambda code: replayer.replay([b"FUNCTION", b"LOAD", code])):
                replayer.load(saved)
                self._keys += 1
        snapshot.truncate(0)
        note_if_possible(f"copied the snapshot, with {plural(self._keys, 'key')}; following Redis' writes until Ctrl-C")

    def _followed_keys(self, snapshot: IO[bytes], on_library: Callable[[bytes], object]) -> Iterator[FileKey]:
        """Yields the keys of the followed databases. Raises: `CliError` for one that has no place in raftcache."""
        mapping, checked = self._destination.mapping, dict[int, str]()

        def on_omitted(saved: FileKey | None, feature: str) -> None:
            if mapping.only is None or (saved is not None and mapping.includes(saved.database)):
                self._on_omitted(None if saved is None else saved.key, feature)

        for saved in read_file(snapshot, on_library, on_omitted):
            if not mapping.includes(saved.database):
                if self._destination.writers:
                    self._between_transactions()
                continue
            if isinstance(saved.content, str):
                raise CliError(
                    f"the key {printable(saved.key[:80])} has the type {saved.content}, which raftcache lacks",
                    hint="delete such keys or leave out their database, and start again",
                )
            if saved.database not in checked:
                checked[saved.database] = mapping.namespace(saved.database)
            yield saved

    # --- The stream ---------------------------------------------------------------------------------------------------

    def _follow(self) -> SourcePosition:
        """Replays the stream until the switchover is due or the stream ends, and gives all keys their real TTLs. Returns
        the position that the copy has. Raises: `CliError` if Redis may have later writes.
        """
        while (outcome := self._outcome()) is None:
            self._advance()
        self._link.stop()
        self._deadlines.release_all()
        self._destination.delete_markers()
        if isinstance(outcome, CliError):
            raise outcome
        return outcome

    def _outcome(self) -> SourcePosition | CliError | None:
        """Returns the final position, or why there will be none, or None if the follower must go on."""
        failure, applied = self._link.failure, self._applied
        try:
            is_due = applied is not None and self._switchover.is_due(applied.clock.asked_ns)
            if self._link.has_next_position():
                return None
            if applied is not None and not is_due:
                self._switchover.check_silence("Redis", applied.clock.answered_ns)
        except CliError as error:
            return error
        return failure or (applied if is_due else None)

    def _advance(self) -> None:
        """Applies the stream up to the next position, if one arrives soon, and up to those that are waiting behind it.
        So the slower the commits are, the more each of them holds.
        """
        self._between_transactions()
        if (position := self._link.next_position()) is None:
            return
        merge_until_ns = _now_ns() + MERGE_NS_MAX
        while True:
            for command in self._link.commands(position):
                self.writes += self._replayer.replay(command)
            if _now_ns() > merge_until_ns or not self._link.has_next_position():
                break
            position = self._link.next_position() or position
        self._destination.flush()
        if write := self._replayer.client_write:
            self._switchover.note_write(position.clock.answered_ns, f"`{describe(write)}`")
            self._replayer.client_write = None
        self._applied, self._link.committed_offset, self._switchover.has_copy = position, position.offset, True
        self._progress.maybe_show()

    # --- The end ------------------------------------------------------------------------------------------------------

    def _check_clocks(self) -> None:
        check_clocks(read_clock(self._source.info), read_clock(self._cluster.info))

    def _check_copy(self, position: SourcePosition) -> int:
        """Returns the number of keys in the cluster, and lets others write to it. Raises: `CliError` if it is not an exact
        copy of Redis.
        """
        check_source(self._source)
        self._check_clocks()
        for attempts_left in reversed(range(10)):  # The statistics may miss the last writes for a moment.
            counts = self._destination.count_keys()
            wrong = [each for each, count in counts.items() if not _is_plausible(count, position.key_counts.get(each))]
            if not wrong:
                break
            if not attempts_left:
                hint = "`raftcache import URL --verify` lists all differences"
                raise CliError(
                    f"database {wrong[0]} has a different number of keys in raftcache than in Redis", hint=hint
                )
            signals.sleep(POLL_SECONDS)
        self._verification.run(is_sample=not self._replayer.may_differ)
        self._verification.raise_if_different()
        self._destination.release()
        return sum(counts.values())


@contextmanager
def _reading_snapshot() -> Iterator[None]:
    try:
        yield
    except RdbError as error:
        hint = "this Redis has data or a format that raftcache does not support; without --follow the import skips such keys"
        raise CliError(f"Redis' snapshot cannot be read: {error}", hint=hint) from error


def _is_plausible(count: int, in_redis: KeyspaceCounts | None) -> bool:
    """Returns whether an exact copy may have `count` keys. It lacks those that have expired but are still in Redis."""
    total, expiring = in_redis or (0, 0)
    return total - expiring <= count <= total
