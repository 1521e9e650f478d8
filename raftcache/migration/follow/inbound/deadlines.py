"""Keeps the cluster from expiring a key or a hash field while Redis may still renew it.

A real replica never expires a key by itself, but waits for its primary's DEL. The cluster does, and the follower lags. So a
session that Redis renews in time could be gone when the renewal is applied, and an INCR would then start from 0.

The follower therefore *holds* every deadline that is near: it writes `HELD_DEADLINE_MS` instead, and remembers the real
one. Redis' own DEL removes a key that does expire. At the end the follower *releases* the held deadlines, by writing the
real ones. For example, with a key that is to expire at 12:00:00:

    11:00:00  SET session ... PXAT 12:00:00     the deadline is far, so the cluster gets it unchanged
    11:59:30  the follower holds it             however far it lags at that time
    11:59:59  Redis renews the key              which the follower may apply minutes later

So no lag can lose a key. Only a cluster that is unavailable when a deadline must be held can, and that ends the run.

Adding a constant to every deadline would be simpler. But removing it takes a pass over all keys. That either delays the
switch, or must be done in advance, after which a lag of a few seconds loses keys.

The deadlines are in SQLite, because they may not fit into memory. A row may outlive its TTL, for example when SET overwrites
the key. That is harmless, because holds and releases have the option XX, and so change only a TTL that exists. Invariant: if a key or a
field has a TTL, its row has the real deadline.
"""

import math
import sqlite3

from raftcache.migration.follow.inbound.destination import Destination
from raftcache.migration.markers import HELD_DEADLINE_MS
from raftcache.toolkit.exits import CliError

HOLD_MS = 30_000
"""A deadline is held this long before it is due, which outlasts a failover or a restart of the cluster. A longer time
would lengthen the switch, which must release the held deadlines.
"""
HOLDS_PER_MS = 4
"""A cautious estimate of the speed at which deadlines are held. If many keys expire together, holding starts earlier."""
HORIZON_EVERY_MS = 10_000
"""How often the horizon is computed, which counts all rows. It is a third of `HOLD_MS`."""
SAFETY_MS = 1000
"""A deadline that is not held this long before its time counts as missed, because clocks are read inexactly."""
KEY_GRACE_MS, FIELD_GRACE_MS = 10_000, 600_000
"""How long after its deadline a key or a field is left for Redis to delete, which does so lazily. An expired field keeps
its hash alive in Redis until then, so removing it earlier could make a difference.
"""
ROWS_AT_ONCE = 2000
"""How many rows are read at a time. They fill four batches, so that sending overlaps with preparing."""

_WHOLE_KEY = 0
"""The `field` of the deadline of a key. Unlike NULL it is equal to itself, and it differs from every string."""


class DeadlineIndex:
    """The real deadlines of all keys and fields in `destination`. Times are in milliseconds since 1970."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._horizon_ms = HOLD_MS
        """Deadlines within this time from now are held."""
        self._horizon_due_ms = 0
        self._earliest_ms = math.inf
        """A lower bound on all deadlines that are not held, in the cluster or in queued commands."""
        self._table = sqlite3.connect("")  # A temporary file without a name.
        self._table.executescript("""
            PRAGMA journal_mode = OFF;
            PRAGMA cache_size = -32768;
            CREATE TABLE deadlines (db, key, field, at_ms, held, PRIMARY KEY (db, key, field)) WITHOUT ROWID;
            CREATE INDEX by_time ON deadlines (held, at_ms);
        """)

    def close(self) -> None:
        self._table.close()

    # --- What commands do to deadlines --------------------------------------------------------------------------------

    def record(self, database: int, key: bytes, at_ms: int, fields: list[bytes] | None = None) -> bytes:
        """Records the deadline of a key, or of some of its fields. Returns the deadline that the cluster is to get."""
        is_held = at_ms < self._now_ms() + self._horizon_ms
        rows = [(database, key, field, at_ms, is_held) for field in ([_WHOLE_KEY] if fields is None else fields)]
        self._table.executemany("REPLACE INTO deadlines VALUES (?, ?, ?, ?, ?)", rows)
        if not is_held:
            self._earliest_ms = min(self._earliest_ms, at_ms)
        return b"%d" % (HELD_DEADLINE_MS if is_held else at_ms)

    def find(self, database: int, key: bytes, field: bytes) -> int:
        """Returns the real deadline of a field that has one."""
        query = "SELECT at_ms FROM deadlines WHERE db = ? AND key = ? AND field = ?"
        return int(self._table.execute(query, (database, key, field)).fetchone()[0])

    def has_expired(self, database: int, key: bytes, field: bytes | None = None) -> bool:
        """Returns whether the real deadline of a key or a field has passed, or nearly so."""
        query = "SELECT 1 FROM deadlines WHERE db = ? AND key = ? AND field = ? AND at_ms < ?"
        values = database, key, _WHOLE_KEY if field is None else field, self._now_ms() + SAFETY_MS
        return self._table.execute(query, values).fetchone() is not None

    def forget(self, database: int, key: bytes, fields: list[bytes] | None = None) -> None:
        """Notes that a key, or some of its fields, are deleted."""
        delete = "DELETE FROM deadlines WHERE db = ? AND key = ?"
        if fields is None:
            self._table.execute(delete, (database, key))
        else:
            self._table.executemany(f"{delete} AND field = ?", [(database, key, field) for field in fields])

    def forget_database(self, database: int) -> None:
        self._table.execute("DELETE FROM deadlines WHERE db = ?", (database,))

    def copy(self, source: tuple[int, bytes], copy: tuple[int, bytes]) -> None:
        """Notes that the key `copy` is replaced by a copy of `source`. Each is a database and a key."""
        self.forget(*copy)
        insert = "INSERT INTO deadlines SELECT ?, ?, field, at_ms, held FROM deadlines WHERE db = ? AND key = ?"
        self._table.execute(insert, (*copy, *source))

    def swap_databases(self, first: int, second: int) -> None:
        for new, old in ((-1, first), (first, second), (second, -1)):
            self._table.execute("UPDATE deadlines SET db = ? WHERE db = ?", (new, old))

    # --- Holding and releasing ----------------------------------------------------------------------------------------

    def hold_near(self) -> None:
        """Holds the deadlines that have come near, and applies all queued commands. Call it about once a second."""
        if self._now_ms() >= self._horizon_due_ms:
            self._horizon_ms, self._horizon_due_ms = self._needed_horizon_ms(), self._now_ms() + HORIZON_EVERY_MS
        while True:
            rows = self._select("held = 0 AND at_ms < ?", self._now_ms() + self._horizon_ms)
            for database, key, field, _ in rows:
                self._write(database, key, field, HELD_DEADLINE_MS)
            update = "UPDATE deadlines SET held = 1 WHERE db = ? AND key = ? AND field = ?"
            self._table.executemany(update, [row[:3] for row in rows])
            self._destination.flush()
            (earliest_ms,) = self._table.execute("SELECT min(at_ms) FROM deadlines WHERE held = 0").fetchone()
            self._earliest_ms = earliest_ms or math.inf
            if len(rows) < ROWS_AT_ONCE:
                return

    def raise_if_missed(self) -> None:
        """Raises `CliError` if the cluster may have expired something by itself. Call it after each commit."""
        if self._now_ms() + SAFETY_MS >= self._earliest_ms:
            raise CliError(
                "keys may have expired in raftcache although Redis has renewed them",
                hint="the import could not extend their TTLs, "
                f"because it stalled for about {HOLD_MS // 1000} s or more\n"
                "the cause is an outage of the cluster, a pause of this process, "
                "or one very large command such as ZUNIONSTORE; "
                "start again",
            )

    def release_expired(self, source_time_ms: int) -> None:
        """Releases some deadlines that had long passed when Redis sent the latest command that has been queued."""
        condition = f"held = 1 AND at_ms < ? AND (field = {_WHOLE_KEY} OR at_ms < ?)"
        self._release(self._select(condition, source_time_ms - KEY_GRACE_MS, source_time_ms - FIELD_GRACE_MS))

    def release_all(self) -> None:
        """Applies all queued commands, and gives every key and field its real deadline. No command may follow."""
        self._destination.flush()
        self._earliest_ms = math.inf
        while rows := self._select("held = 1"):
            self._release(rows)
        self._destination.flush()

    def _now_ms(self) -> int:
        return self._destination.clock.latest_ms()

    def _needed_horizon_ms(self) -> int:
        """Returns the horizon: `HOLD_MS`, plus the time that it takes to hold every deadline within the horizon."""
        query, horizon_ms = "SELECT count(*) FROM deadlines WHERE held = 0 AND at_ms < ?", 1 << 62
        while True:
            (count,) = self._table.execute(query, (self._now_ms() + horizon_ms,)).fetchone()
            needed_ms: int = HOLD_MS + count // HOLDS_PER_MS
            if needed_ms > horizon_ms - SAFETY_MS:
                return needed_ms
            horizon_ms = needed_ms

    def _select(self, condition: str, *times_ms: int) -> list[tuple[int, bytes, bytes | int, int]]:
        query = f"SELECT db, key, field, at_ms FROM deadlines WHERE {condition} ORDER BY at_ms LIMIT {ROWS_AT_ONCE}"
        return self._table.execute(query, times_ms).fetchall()

    def _release(self, rows: list[tuple[int, bytes, bytes | int, int]]) -> None:
        for row in rows:
            self._write(*row)
        delete = "DELETE FROM deadlines WHERE db = ? AND key = ? AND field = ?"
        self._table.executemany(delete, [row[:3] for row in rows])

    def _write(self, database: int, key: bytes, field: bytes | int, at_ms: int) -> None:
        writer, deadline = self._destination.writer(database), b"%d" % at_ms
        # The key may no longer be a hash. The other command cannot fail, but may share its batch in this way.
        fields = [b"FIELDS", b"1", field] if isinstance(field, bytes) else []
        writer.write([b"HPEXPIREAT" if fields else b"PEXPIREAT", key, deadline, b"XX", *fields], may_fail=True)
