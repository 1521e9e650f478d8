"""The run of an export's follower: it copies in rounds until Ctrl-C, and checks the copy.

A round copies all keys that have changed before it began. During the first copy, it takes the next names of a scan instead,
and the changed keys wait, so that a busy key is not copied again and again. The recovery from a gap in the feed, or from a
restart of the destination, works like the first copy.

Exit code 0 means that the copy is equal. The feed proves that no change was missed, and the seal or Redis' counters prove
that nobody else has written. Without that proof, all keys are compared.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain, islice

from raftcache.admin.v1 import admin_pb2
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.exporter import list_databases, list_libraries
from raftcache.migration.follow.outbound.destination import DestinationLost, RemoteDestination
from raftcache.migration.follow.outbound.feed import ChangeFeed, CopyRestart
from raftcache.migration.follow.outbound.source import READ_KEYS_MAX, KeyCopy, Source, unreadable_error
from raftcache.migration.follow.progress import FollowProgress, Lag
from raftcache.migration.follow.server_time import check_clocks, read_clock
from raftcache.migration.follow.switchover import OUTAGE_NS_MAX, Switchover
from raftcache.migration.keys.collection_reader import UnreadableKey
from raftcache.migration.keys.namespace_commands import NamespaceCommands, is_outage
from raftcache.migration.libraries import HIDDEN_UNKNOWN, code_by_name, hidden_libraries
from raftcache.migration.markers import MARKER_MEANING, MARKER_PREFIX
from raftcache.migration.remote import RemoteRedis, reject_same_cluster
from raftcache.migration.report import LOSSES_SHOWN, MigrationReport
from raftcache.migration.verify import Verification
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit import signals
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note_if_possible, plural, printable, show

ROUND_SECONDS = 0.15
"""A round begins at most this often. Longer rounds copy a busy key less often, and cost the cluster fewer calls."""
PAUSE_SECONDS_MAX = 0.4
"""After a round, the follower pauses for as long as that has taken, up to this limit, to leave the leaders to the clients."""
SCANNED_KEYS = 4000
"""How many names of a scan a round takes."""
BATCH_KEYS_MAX, BATCH_BYTES_MAX = 5000, 16 << 20
"""A round with more is written in several batches, between which the destination is not consistent."""
EXTEND_NS_MAX = NS_PER_SECOND
"""For how long a batch is extended to make it consistent, before it is written as it is. This bounds the lag."""
EXTEND_BYTES_MAX = 256 << 10
"""A batch is not extended if that would read so much again, because its keys would change again meanwhile."""
BUSY_KEY_BYTES_MAX = 4096
"""A larger key is never read merely because it may have changed."""
CHECK_EVERY_NS = 2 * NS_PER_SECOND
RETRY_SECONDS = 0.5
LOSSES_MAX = 100_000

_RESTRICTIONS = {"lease": "it has a lease, and is left out", "sliding": "its sliding TTL becomes a fixed one"}
_Batch = dict[int, dict[bytes, KeyCopy]]

_now_ns = SystemClock().monotonic_ns


def follow_cluster(remote: RemoteRedis, target: Target, output: str, *, yes: bool) -> None:
    """Makes `remote` a copy of the cluster `target`, and keeps it up to date until SIGINT, SIGTERM or SIGHUP.

    Raises: `CliError` unless the copy is equal at the end.
    """
    with ExitStack() as stack:
        stack.enter_context(translate_errors(writes=False))
        admin, feed_admin = (stack.enter_context(AdminClient(target)) for _ in range(2))
        follower = stack.enter_context(closing(ExportFollower(remote, admin, feed_admin, target)))
        keys = follower.run(yes=yes)
    name = follower.destination.name
    text = f"{name} has the same data as raftcache: {plural(keys, 'key')}; you can now point the writers at it"
    show(output, "export-follow", {"keys": str(keys), "writes": str(follower.destination.writes)}, text)


class ExportFollower:
    """One run of `raftcache export --follow`. `feed_admin` is for the feed, which has a thread of its own."""

    def __init__(self, remote: RemoteRedis, admin: AdminClient, feed_admin: AdminClient, target: Target) -> None:
        self._mapping = mapping = DatabaseMapping.of(target, remote.database)
        namespaces = {each: mapping.namespace(each) for each in (range(16) if mapping.only is None else [mapping.only])}
        self.destination = RemoteDestination(remote, mapping.only)
        self._remote = remote
        self._admin = admin
        self._target = target
        self._sources = {number: Source(admin, target, name) for number, name in namespaces.items()}
        self._switchover = Switchover("raftcache")
        self._feed = ChangeFeed(namespaces, feed_admin.call_with_retries, self._on_write)
        self._progress = FollowProgress("raftcache", self.destination.name, partial(plural, noun="change"), self._lag)
        self._scans: dict[int, Iterator[bytes]] = {}
        """The names that remain to be copied, of each database that is being copied as a whole."""
        self._scanned = self._scan_total = 0
        self._recent: dict[int, list[bytes]] = {}
        """Some small keys of each database's latest batch."""
        self._as_of_ns = 0
        """See `Lag.as_of_ns`. It stands still during a scan."""
        self._plain_round_ns = 0
        """How long the latest round has taken, or 0 if it had a backlog of keys."""
        self._largest: KeyCopy | None = None
        """The largest key of the latest batch."""
        self._awaited = ""
        self._checked_ns = _now_ns()
        self._libraries_epoch = -1
        self._warnings = 0
        self._losses: dict[tuple[int | None, bytes], str] = {}
        """The keys, by database, and the libraries that the destination does not have as they are now, with the reasons."""

    def close(self) -> None:
        self._feed.close()
        self.destination.close()

    def run(self, *, yes: bool) -> int:
        """Copies and follows the cluster, and returns its number of keys. Raises: `CliError`, `RaftCacheError`."""
        existing = self._check_source()
        self.destination.confirm_emptying([number for number, each in existing.items() if each.keys], yes=yes)
        with self._switchover.on_signals():
            self._feed.start(self._progress.maybe_show)
            self._existing()  # An import may have begun while the prompt was waiting.
            self.destination.prepare()
            try:
                self._follow()
                return self._check_copy()
            except (CliError, RaftCacheError, KeyboardInterrupt):
                note_if_possible(f"{self.destination.name} does not have an exact copy of raftcache")
                raise

    def _check_source(self) -> dict[int, admin_pb2.Namespace]:
        """Returns the namespaces to copy. Raises: `CliError` if following them would be wrong or impossible."""
        if self._mapping.only is None:
            list_databases(self._admin, report := MigrationReport())
            report.raise_if_lost()
            code_by_name(list_libraries(self._admin))
            if hidden_libraries(self._admin) is None:
                note_if_possible(HIDDEN_UNKNOWN)
        else:
            self._admin.namespaces(self._mapping.namespace(self._mapping.only))
        existing = self._existing()
        commands = NamespaceCommands(self._admin, next((each.name for each in existing.values()), ""))
        try:
            commands.read([[b"MIGRATION", b"READ", b"any key"]])
        except InvalidRequest as error:
            hint = "finish the cluster's upgrade with `raftcache cluster upgrade`, or export without --follow"
            raise CliError(f"cannot follow: {error.message}", code=ExitCode.PRECONDITION, hint=hint) from error
        reject_same_cluster(self.destination.info, commands.info())
        check_clocks(read_clock(commands.info), read_clock(self._remote.info))
        self._feed.poll()
        return existing

    def _existing(self) -> dict[int, admin_pb2.Namespace]:
        """Returns the namespaces to copy. Raises: `CliError` if one of them is itself a destination."""
        existing = self._mapping.existing(self._admin)
        # The two followers might form a circle, in which emptying one side would empty the other too.
        if any(each.sealed for each in existing.values()):
            hint = "stop the `raftcache import --follow` or `export --follow` that writes to it, and start again"
            raise CliError(
                "cannot follow: the cluster is itself the destination of a follower",
                code=ExitCode.PRECONDITION,
                hint=hint,
            )
        return existing

    # --- Rounds -------------------------------------------------------------------------------------------------------

    def _follow(self) -> None:
        """Copies until the switchover is due. It waits for a side that is unavailable."""
        worked_ns, is_lost = _now_ns(), False
        while is_lost or self._scans or self._feed.restarts() or not self._switchover.is_due(self._as_of_ns):
            began_ns = _now_ns()
            try:
                if is_lost and not self.destination.reconnect():
                    self._feed.restart_all(f"{self.destination.name} has restarted or failed over")
                    self._libraries_epoch = -1
                is_lost = False
                self._round()
            except (CliError, RaftCacheError) as error:
                # A namespace may be gone before the feed has reported that, or be too new for one node.
                if not (is_outage(error) or isinstance(error, NamespaceNotFound)):
                    raise
                is_lost = is_lost or isinstance(error, DestinationLost)
                self._wait(
                    error, self.destination.name if isinstance(error, DestinationLost) else "raftcache", worked_ns
                )
                continue
            worked_ns, self._awaited = _now_ns(), ""
            self._progress.maybe_show()
            if not self._scans:
                seconds = (worked_ns - began_ns) / NS_PER_SECOND
                signals.sleep(max(ROUND_SECONDS - seconds, min(seconds, PAUSE_SECONDS_MAX)))

    def _wait(self, error: CliError | RaftCacheError, side: str, worked_ns: int) -> None:
        if self._awaited != side:
            note_if_possible(f"waiting for {side}: {error.message}")
        self._awaited = side
        self._switchover.check_silence(side, worked_ns)
        if _now_ns() - worked_ns > OUTAGE_NS_MAX:
            hint = "if it has failed over, start again with the new address"
            raise CliError(f"{side} did not come back: {error.message}", code=ExitCode.UNAVAILABLE, hint=hint)
        signals.sleep(RETRY_SECONDS)

    def _round(self) -> None:
        as_of_ns = self._feed.poll()
        self._restart_databases()
        if self._mapping.only is None and (epoch := self._feed.epoch) != self._libraries_epoch:
            libraries = code_by_name(list_libraries(self._admin))
            self._existing()  # An import may have deleted them.
            rejected = {name: f"it {reason}" for name, reason in (hidden_libraries(self._admin) or {}).items()}
            rejected |= self.destination.set_libraries(libraries)
            self._note_outcomes(None, [name for database, name in self._losses if database is None], rejected)
            self._libraries_epoch = epoch
        is_scanning = bool(self._scans)
        scanned = self._continue_scan()
        changes_wait = self._scans and not self._feed.is_crowded()
        wanted, began_ns = scanned if changes_wait else self._feed.changed_keys(), _now_ns()
        self._copy(wanted, is_consistent=not is_scanning)
        has_backlog = is_scanning or sum(map(len, wanted.values())) > BATCH_KEYS_MAX
        self._plain_round_ns = 0 if has_backlog else _now_ns() - began_ns
        if _now_ns() - self._checked_ns > CHECK_EVERY_NS:
            self.destination.check()
            self._checked_ns = _now_ns()
        if as_of_ns and not (self._scans or self._feed.restarts()):
            if not self._switchover.has_copy:
                note_if_possible(f"copied {plural(self._scanned, 'key')}; following the cluster's writes until Ctrl-C")
            self._as_of_ns, self._switchover.has_copy = as_of_ns, True

    def _restart_databases(self) -> None:
        """Begins to copy those databases as a whole whose changes the feed cannot list."""
        if not (restarts := self._feed.restarts()):
            return
        existing = self._existing()
        if not self._scans:
            self._scanned = self._scan_total = 0
        for database, restart in restarts.items():
            exists = self._feed.take_restart(database, restart)
            names = self._sources[database].keys() if exists else iter(())
            if exists and restart is CopyRestart.RESCAN and not self.destination.is_empty:
                names = chain(names, self.destination.keys(database))
            elif not self.destination.is_empty:
                with self._restarting_on_failure(database):
                    self.destination.flush(database)
            self._note_outcomes(database, [key for number, key in self._losses if number == database], {})
            self._scans[database] = names
            self._scan_total += existing[database].keys if database in existing else 0

    def _continue_scan(self) -> dict[int, list[bytes]]:
        """Adds the next names of the scans to the changed keys, and returns them by database."""
        count, scanned = SCANNED_KEYS, dict[int, list[bytes]]()
        while self._scans and count:
            database = next(iter(self._scans))
            with self._restarting_on_failure(database):
                names = scanned[database] = list(islice(self._scans[database], count))
            self._feed.add_keys(database, names)
            self._scanned, count = self._scanned + len(names), count - len(names)
            if count:
                del self._scans[database]
        return scanned

    @contextmanager
    def _restarting_on_failure(self, database: int) -> Iterator[None]:
        try:
            yield
        except (CliError, RaftCacheError):
            self._feed.restart(database)
            raise

    def _copy(self, wanted: dict[int, list[bytes]], *, is_consistent: bool) -> None:
        """Copies the `wanted` keys. With `is_consistent`, it adds those that make the batch consistent, if it can."""
        batch: _Batch = {}
        size, give_up_ns = 0, _now_ns() + EXTEND_NS_MAX
        while wanted:
            for database, keys in wanted.items():
                for copy in self._sources[database].copies(keys):
                    copies = batch.setdefault(database, {})
                    size += copy.size - (copies[copy.key].size if copy.key in copies else 0)
                    copies[copy.key] = copy
                    if sum(map(len, batch.values())) >= BATCH_KEYS_MAX or size >= BATCH_BYTES_MAX:
                        self._feed.poll()
                        self._write(batch)
                        batch, size, is_consistent = {}, 0, False
            if not (self._feed.poll() and is_consistent and _now_ns() < give_up_ns):
                break
            wanted = {database: keys for database, each in batch.items() if (keys := self._extension(database, each))}
        self._write(batch)

    def _extension(self, database: int, copies: dict[bytes, KeyCopy]) -> list[bytes]:
        """Returns the keys to read next, so that a batch becomes consistent, or [] if it is, or if that costs too much.

        Keys that keep changing would overtake each other for ever. So if one must be read again, all are read in one
        call, at one revision, together with those that are likely to change meanwhile.
        """
        missing = self._feed.missing_keys(database, _revisions(copies))
        changed = self._feed.changed_keys().get(database, [])
        if not copies.keys().isdisjoint(missing) and len(changed) <= READ_KEYS_MAX:
            missing = list(dict.fromkeys(changed + self._recent.get(database, [])))[:READ_KEYS_MAX]
        return missing if sum(copies[key].size for key in missing if key in copies) <= EXTEND_BYTES_MAX else []

    def _write(self, batch: _Batch) -> None:
        """Writes a batch. A poll must have followed its reads, because they may show a database that was just emptied."""
        everything = chain.from_iterable(each.values() for each in batch.values())
        self._largest = max(everything, key=lambda each: (each.is_large, each.size), default=None)
        for database, copies in batch.items():
            if database in self._feed.restarts():
                continue
            rejected = {key: reason for key, each in copies.items() if (reason := _reason_for_loss(each))}
            kept = [
                replace(each, type="none", content=None) if each.restriction == "lease" else each
                for each in copies.values()
            ]
            for copy in (each for each in kept if each.is_large):
                rejected |= self._write_large(database, copy)
            if small := [each for each in kept if not each.is_large]:
                rejected |= self.destination.write(database, small)
            self._note_outcomes(database, copies, rejected)
            self._feed.settle(database, _revisions(copies))
            self._recent[database] = [
                each.key for each in small[:READ_KEYS_MAX] if each.size <= BUSY_KEY_BYTES_MAX and not each.restriction
            ]

    def _write_large(self, database: int, copy: KeyCopy) -> dict[bytes, str]:
        temporary: set[bytes] = set()
        try:
            return self.destination.write_large(database, copy, self._parts(database, copy), temporary.add)
        except UnreadableKey as error:
            raise unreadable_error(copy.key, error) from error
        except (CliError, RaftCacheError):
            self._feed.add_keys(database, temporary)  # The source has no such key, so the next round deletes it.
            raise

    def _parts(self, database: int, copy: KeyCopy) -> Iterator[CollectionPart]:
        """Yields a large collection. If its database was replaced meanwhile, the last part is missing, so none is written."""
        for part in self._sources[database].parts(copy):
            if not part.more:
                self._feed.poll()
            if database in self._feed.restarts():
                return
            yield part

    def _note_outcomes(self, database: int | None, names: Iterable[bytes], rejected: dict[bytes, str]) -> None:
        """Notes that these keys, or with None these libraries, have been copied, except the `rejected` ones."""
        for name in names if self._losses else ():
            if name not in rejected:
                self._losses.pop((database, name), None)
        for name, reason in rejected.items():
            if (database, name) not in self._losses and self._warnings < LOSSES_SHOWN:
                self._warnings += 1
                note_if_possible(f"warning: {_describe_loss(database, name, reason)}")
            self._losses[database, name] = reason
        if len(self._losses) > LOSSES_MAX:
            self._raise_if_lost()

    def _on_write(self, by_ns: int, key: bytes) -> None:
        self._switchover.note_write(by_ns, f"one to the key {printable(key[:80])}")

    def _lag(self) -> Lag | str:
        if self._scans or not self._as_of_ns:
            return f"copied {plural(self._scanned, 'key')}, of about {self._scan_total:,}"
        lag = Lag(self._as_of_ns, self._feed.received, self._feed.settled, self.destination.writes, self._awaited)
        # A change waits for the current round, and is copied by the next.
        lag = replace(lag, unavoidable_ns=2 * self._plain_round_ns)
        if (largest := self._largest) is not None and (largest.is_large or largest.size > BUSY_KEY_BYTES_MAX):
            return replace(lag, cause=f"each change copies a whole key, such as {printable(largest.key[:80])}")
        return lag

    # --- The end ------------------------------------------------------------------------------------------------------

    def _check_copy(self) -> int:
        """Returns the number of keys in the cluster. Raises: `CliError` if the destination is not an exact copy."""
        self._feed.close()
        self._raise_if_lost()
        check_clocks(read_clock(NamespaceCommands(self._admin, "").info), read_clock(self._remote.info))
        verification = Verification(self._remote, self._admin, self._target, self._mapping)
        verification.run(is_sample=self.destination.has_had_no_other_writer())
        verification.raise_if_different()
        keys = sum(each.keys for each in self._existing().values())
        self.destination.release()
        return keys

    def _raise_if_lost(self) -> None:
        if self._losses:
            named = [_describe_loss(*subject, reason) for subject, reason in islice(self._losses.items(), LOSSES_SHOWN)]
            raise CliError(f"{plural(len(self._losses), 'item')} could not be copied completely", hint="\n".join(named))


def _revisions(copies: dict[bytes, KeyCopy]) -> dict[bytes, int]:
    return {key: each.revision for key, each in copies.items()}


def _reason_for_loss(copy: KeyCopy) -> str:
    if copy.key.startswith(MARKER_PREFIX) and copy.type != "none":
        return MARKER_MEANING
    return _RESTRICTIONS[copy.restriction] if copy.restriction else ""


def _describe_loss(database: int | None, name: bytes, reason: str) -> str:
    subject = "the function library" if database is None else f"database {database}: the key"
    return f"{subject} {printable(name[:80])} cannot be copied: {reason}"
