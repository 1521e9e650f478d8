"""Runs a transaction that flushes a large pinned database, or all databases, and then fills it again.

The problem
-----------
A transaction is one commit in one shard. A commit can delete only as many keys as it can name, and only in one database.
A flush takes constant time, but is a change of the cluster metadata, and cannot be undone if a later write is rejected.

The design
----------
After the flush the database is empty, so the later commands depend on none of its keys. They can run in advance, in a
new namespace that no client uses. Only the earlier commands and WATCH need the old keys, and all their writes are flushed.

1. A *refill* namespace is created, with the settings of the database.
2. The commands after the flush run there. If they are rejected, nothing else has been touched.
3. The refill and the flushed databases are suspended, so that their clients wait.
4. WATCH and the commands before the flush have a *trial run* on the suspended database. It writes nothing.
5. One change of the list of namespaces gives the database's name to the refill, if the suspension still holds. The
   transaction takes effect at that moment, and the messages of its scripts are published afterwards.

If this node fails, the suspension ends by itself, and the catalog's leader drops the refill (`NamespaceSync`).

Rejected alternatives
---------------------
- A log entry that deletes all keys would hold up its whole shard for as long as that takes.
- Running the earlier commands before the suspension, and repeating them if the database has changed since, never ends in
  a busy database.

Caveat: the writes to a refill cause no keyspace events, so it is not used while those are enabled (`why_no_refill`).
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex

from raftcache.catalog.namespaces import NAMESPACES_MAX, NamespaceChange, NamespaceList
from raftcache.catalog.settings import event_flags_of
from raftcache.errors import PreconditionFailed, QuotaExceeded, RaftCacheError, Unavailable
from raftcache.formats.feature_level import REFILLS
from raftcache.gateway.redis.commands.database_changes import DatabaseChange, DatabaseFlush, shard_slots_of
from raftcache.gateway.redis.commands.databases import KeyCounts, count_keys
from raftcache.gateway.redis.dispatch import ordering
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import FanoutRounds, start_fanout
from raftcache.gateway.redis.dispatch.multi_slot import MultiSlotRequest
from raftcache.gateway.redis.state.access import Origin
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.model.ids import REFILL_MARK, is_refill
from raftcache.redis.execution.running_call import END_OF_TRIAL
from raftcache.redis.protocol.replies import NULL_ARRAY, OK
from raftcache.redis.runtime.command_table import CommandCall
from raftcache.redis.runtime.pacing import Done
from raftcache.statemachine.model.slots import is_pinned


def why_no_refill(client: RedisClient) -> str:
    """Returns the circumstance that rules out a refill, as the end of a sentence, or "" if there is none."""
    engine = client.env.node.engine
    if engine is None or engine.feature_level < REFILLS:
        return "until the upgrade is finished with `raftcache cluster upgrade`"
    if set(event_flags_of(client.services.notifier.setting)).difference("KExem"):
        return "while notify-keyspace-events enables the events of writes"
    return ""


def check_size(client: RedisClient, done: Callable[[bool], None]) -> None:
    """Tells `done` whether the selected database is known to be too large for a flush within one log entry."""

    def count() -> FanoutRounds:
        counts = KeyCounts(client.env.gateway.routes.namespace(client.namespace))
        counts.add((yield count_keys(client, counts.namespace)))
        return counts.keys > client.env.limits.step_records or counts.used_bytes > client.env.limits.step_bytes

    start_fanout(client, count, client.env.settings.deadline_ms, lambda is_large: done(is_large is True))


@dataclass(slots=True)
class FlushingTransaction:
    """The commands on keys of a transaction in the selected database, divided at its first flush."""

    before: list[CommandCall]
    """It begins with one WATCH for each of `watch_versions`."""
    after: list[CommandCall]
    watch_versions: list[bytes]
    flushes_all: bool


class DatabaseRefill:
    """One such transaction in progress. No other command of its client may run meanwhile."""

    def __init__(self, client: RedisClient, transaction: FlushingTransaction, done: Done) -> None:
        """`done` gets the encoded replies of `before`, the flush and `after`, or an error, or `NULL_ARRAY` if a watched
        key has changed.
        """
        self._client = client
        self._transaction = transaction
        self._done = done
        self._pending = client.replies.newest_command()
        self._database = client.namespace
        self._name = f"{client.namespace}{REFILL_MARK}{token_hex(4)}"
        self._command = b"FLUSHALL" if transaction.flushes_all else b"FLUSHDB"
        self._before: MultiSlotRequest | None = None
        """The last trial run, if there was one. `_after` is the run of the later commands."""
        self._after: MultiSlotRequest | None = None

    def start(self) -> None:
        DatabaseChange(self._client, [self._command], [self._name], self._with_refill, self._on_created).attempt()

    def _with_refill(self, listed: NamespaceList) -> NamespaceList:
        if self._name in listed.by_name:
            return listed
        listed = self._client.services.databases.with_settings(self._database, NamespaceChange(), listed)
        if len(listed.by_name) >= NAMESPACES_MAX and any(map(is_refill, listed.by_name)):
            raise Unavailable("other transactions that flush a database have used up the cluster's namespaces")
        old = listed.named(self._database)
        settings = NamespaceChange(*old.limits(), old.eviction, old.default_ttl_ms, pinned=True)
        return listed.with_new(self._name, settings, [shard_slots_of(self._client, old)])

    def _on_created(self, outcome: object) -> None:
        if isinstance(outcome, RaftCacheError):
            self._finish(self._without_effect(outcome))
        elif self._transaction.after:
            own = self._client.origin()
            origin = Origin(self._name, own.number)
            origin.user, origin.script_rights = own.user, own.script_rights
            self._after = self._run(self._transaction.after, origin, [], self._replace)
        else:
            self._replace("OK")

    def _run(self, calls: list[CommandCall], origin: Origin, versions: list[bytes], done: Done) -> MultiSlotRequest:
        """Sends `calls` to the leader, and holds their messages back. `done` gets "OK", `NULL_ARRAY` or an error."""

        def on_done(request: MultiSlotRequest) -> None:
            if request.failure is not None:
                done(self._without_effect(request.failure))
            else:
                done("OK" if request.replies[: len(versions)] == versions else NULL_ARRAY)

        request = self._client.multi_slot(calls, on_done, self._pending)
        request.origin, request.held_messages = origin, []
        self._client.env.pacer.start(request.start(versions))
        return request

    def _without_effect(self, error: RaftCacheError) -> RaftCacheError:
        """Returns the transaction's error for that of a step which cannot have changed the database."""
        message = error.message.replace(self._name, self._database)
        if not error.definite:
            return Unavailable(message)
        return type(error)(message) if isinstance(error, QuotaExceeded) else error

    def _replace(self, outcome: object) -> None:
        if outcome != "OK":
            self._finish(outcome)
            return
        others = [name for name in DATABASE_NAMESPACES if name != self._database and self._transaction.flushes_all]
        names = [self._database, self._name, *others]
        _Replacement(self._client, self._command, names, self._try_before, self._finish).attempt()

    def _try_before(self, done: Done) -> None:
        transaction = self._transaction
        if transaction.before:
            end = CommandCall(self._client.table.find(END_OF_TRIAL), END_OF_TRIAL, [], pinned=True)
            self._before = self._run(
                [*transaction.before, end], self._client.origin(), transaction.watch_versions, done
            )
        else:
            done("OK")

    def _finish(self, outcome: object) -> None:
        done, self._done = self._done, lambda _: None
        before, after, self._before, self._after = self._before, self._after, None, None
        # The timers of the changes keep this object alive, and must not keep the commands too.
        self._transaction = FlushingTransaction([], [], [], flushes_all=False)
        if outcome != "OK":
            catalog = self._client.services.databases.catalog
            with suppress(Unavailable):
                catalog.update(lambda listed: listed.without_named(self._name), lambda _: None)
            done(outcome)
            return
        for request in (before, after):
            if request is not None and request.held_messages:
                ordering.publish_in_order(self._client, self._pending, request.held_messages)
        done([*(before.replies[:-1] if before else []), OK, *(after.replies if after else [])])


class _Replacement(DatabaseFlush):
    """Steps 3 to 5. `names` are those of the database, of its refill, and of the other databases to flush."""

    def __init__(
        self, client: RedisClient, command: bytes, names: list[str], trial: Callable[[Done], None], done: Done
    ) -> None:
        super().__init__(client, command, names, done)
        self._trial = trial
        self._trial_outcome: object = None
        self._refill_number = 0
        """The number of the refill, once the replacement has been proposed."""

    def _on_suspended(self) -> None:
        self._trial(self._on_tried)

    def _on_tried(self, outcome: object) -> None:
        self._trial_outcome = outcome
        self.attempt()

    def _next_list(self, listed: NamespaceList) -> NamespaceList:
        if self._names[1] not in listed.by_name:
            if any(each.number == self._refill_number for each in listed.by_name.values()):
                self._outcome = "OK"
                return listed
            raise PreconditionFailed("the database's new keys were dropped or flushed in the meantime")
        self._outcome = None
        listed = self._client.services.databases.with_settings(self._names[0], NamespaceChange(), listed)
        old, refill, *others = found = [listed.by_name[name] for name in self._names if name in listed.by_name]
        if not is_pinned(old.number):
            raise PreconditionFailed("the database was converted to a sharded one in the meantime")
        pinned = [each for each in found if is_pinned(each.number)]
        if not self._holds(pinned):
            return self._with_suspended(listed, pinned)
        outcome = self._rename_refusal([old]) or self._trial_outcome
        if outcome != "OK":
            return self._with_resumed(listed, outcome)
        self._refill_number = refill.number
        self._note_flushed([old, *others])
        listed = self._with_swapped(listed, old, refill).without_named(refill.name)
        return listed.with_flushed([each.number for each in others], self._catalog.shard_slots())
