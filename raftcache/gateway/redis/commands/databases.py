"""The commands on whole databases: SELECT, FLUSHDB, FLUSHALL, SWAPDB and DBSIZE. Also COPY, which may name one.

A flush gives the database's namespace a new number, and replies when every shard refuses the old number. A node that
has not heard of the flush is refused too. It then reads the catalog (`Databases.refresh`) and retries. So the flush
waits for no node, and no node can serve a flushed key.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange, NamespaceList
from raftcache.errors import DeadlineExpired, OutcomeUnknown, PreconditionFailed, RaftCacheError, Unavailable
from raftcache.gateway.fanout import ShardOperations, result_as
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.listing.keys import count_readable_keys
from raftcache.gateway.redis.commands.listing.pages import readable_keys
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.gateway.redis.dispatch.multi_shard import (
    FanoutRounds,
    fan_out_with_known_slots,
    is_transient,
    shards_served,
)
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.redis.commands.arguments import checked_database, namespace_of_database, parse_int32
from raftcache.redis.commands.keys import read_copy_options, run_copy
from raftcache.redis.commands.listing import delete_all_keys, run_dbsize
from raftcache.redis.protocol.replies import CommandError, refusal
from raftcache.redis.runtime.command_table import CommandCall, RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, NO_ARGUMENTS, OPTIONS, STRING, ArgumentReader, fixed
from raftcache.shard.reconcile.change_queue import user_author
from raftcache.shard.request import Reply
from raftcache.shard.rpc.messages import ChangeAuthor, SuspendedPart
from raftcache.statemachine.model.slots import is_pinned
from raftcache.statemachine.operations import CountKeys, KeyCountResult
from raftcache.statemachine.tables.namespaces import Namespace


def change_author(client: RedisClient) -> ChangeAuthor:
    """Returns the author under which a client's changes of the cluster metadata are queued. Without a user, each
    database is an author. No Redis command is privileged, because applications often sign in as administrators.
    """
    permissions = client.access.permissions
    return user_author(permissions.user) if permissions.user_id else ChangeAuthor(f"namespace {client.namespace}")


def rights_check(client: RedisClient, command: list[bytes]) -> Callable[[], None]:
    """Returns a function that raises unless the client may still run `command`, which has no keys."""
    return partial(client.access.require_again, CommandCall(client.table.find(command), command, []), client.namespace)


class DatabaseChange:
    """One change of Redis databases in progress, such as a flush or a new quota. It changes their namespaces in the
    cluster metadata, and then waits until their shards have adopted the new list of namespaces.
    """

    awaits_leaders = False
    """Whether each shard's leader must have adopted the list, and not just any of its replicas."""

    def __init__(
        self,
        client: RedisClient,
        command: list[bytes],
        names: list[str],
        change: Callable[[NamespaceList], NamespaceList],
        done: Callable[[object], None],
    ) -> None:
        """Prepares a change of the databases whose namespaces are in `names`. `change` returns the changed list of
        namespaces, and may be called several times. `done` gets "OK" or an error within `redis.deadline_ms`.

        The client's right to run `command` is checked before each attempt, because a revocation overtakes queued changes.
        """
        self._authorize = rights_check(client, command)
        self._client = client
        self._env = client.env
        self._catalog = client.services.databases.catalog
        self._names = names
        self._change = change
        self._done = done
        self._replied = False
        self._begun = False
        """Whether the changed list of namespaces has been proposed to the catalog."""
        self._epoch = 0
        """The epoch of the changed namespace list. The reply waits until the shards have adopted it."""
        self._numbers: set[int] = set()
        """The namespace numbers of the databases, both before and after the change."""
        self._obstacle = ""
        """The message of the error with which the last attempt to change the namespaces failed, or "" if it did not."""
        self._deadline_ns = self._env.next_deadline_ns()
        self._env.loop.call_later(self._env.settings.deadline_ms / 1000, self._on_timeout)

    def attempt(self) -> None:
        """Starts or retries the change in the catalog."""
        try:
            self._catalog.update_metadata(self._apply, self._on_updated, self.on_doubt, author=self.author())
        except RaftCacheError as error:
            self._on_updated(error)

    def author(self) -> ChangeAuthor:
        """Returns the author under which the next attempt is queued."""
        return change_author(self._client)

    def on_doubt(self) -> None:
        """Notes that the last result of `changed` may have taken effect, although the catalog has not confirmed it."""

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        """Returns `metadata` with the change applied, or `metadata` itself if nothing changes."""
        return metadata.with_namespaces(self._change(metadata.namespaces))

    def _apply(self, metadata: ClusterMetadata) -> ClusterMetadata:
        """Returns the result of `changed` and notes what to wait for. It changes nothing if the client has given up."""
        if self._client.has_given_up():
            self._on_timeout()
        if self._replied:
            return metadata
        self._authorize()
        changed = self.changed(metadata)
        self._begun, self._epoch = self._begun or changed is not metadata, changed.namespaces.epoch
        for each in (metadata.namespaces, changed.namespaces):
            self._numbers.update([each.by_name[name].number for name in self._names if name in each.by_name])
        return changed

    def _on_updated(self, error: RaftCacheError | None) -> None:
        """Waits for the shards once the catalog has the change, or retries after a transient `error`."""
        self._obstacle = "" if error is None else error.message
        if error is None:
            try:
                self._catalog.await_adoption(
                    self._epoch,
                    sorted(self._numbers),
                    self._deadline_ns,
                    self._on_adopted,
                    by_leaders=self.awaits_leaders,
                )
            except Unavailable as removed:
                self._fail(removed)
        elif not is_transient(error):
            self._fail(error)
        elif not self._replied:
            self._env.loop.call_later(RETRY_DELAY_SECONDS, self.attempt)

    def _on_adopted(self, outcome: list[SuspendedPart] | RaftCacheError) -> None:
        if isinstance(outcome, RaftCacheError):
            self._fail(outcome)
        else:
            self._reply("OK")

    def _on_timeout(self) -> None:
        self._fail(DeadlineExpired(self._obstacle or "the catalog or a shard did not respond; see `raftcache status`"))

    def _fail(self, error: RaftCacheError) -> None:
        """Replies with `error`, or with `OutcomeUnknown` if the change may already have begun."""
        self._reply(OutcomeUnknown(error.message) if self._begun else error)

    def _reply(self, reply: object) -> None:
        if not self._replied:
            self._replied, done, self._done = True, self._done, lambda _: None
            done(reply)


class _DatabaseSwap(DatabaseChange):
    """One SWAPDB in progress. Like a rename, it takes two changes of the list of namespaces:

        suspend both ──► their shards refuse all requests ──► exchange the names, if that suspension still holds

    The suspension is this command's alone, so two concurrent swaps both count, and a retry does not swap back.
    """

    def __init__(
        self, client: RedisClient, command: list[bytes], names: list[str], done: Callable[[object], None]
    ) -> None:
        super().__init__(client, command, names, self._next_list, done)
        self._suspended_epochs: list[int] = []
        """The epoch of each suspension that was proposed."""
        self._parts: list[SuspendedPart] | None = None
        """The shards' reports, once they have the last of these suspensions."""
        self._before: list[tuple[int, int]] = []
        """The `_identities` in the list to which the exchange was last proposed. `_after` has those of its result."""
        self._after: list[tuple[int, int]] = []
        self._outcome: object = None
        """The reply, if the last proposed list ends the command."""

    def author(self) -> ChangeAuthor:
        """The exchange has a queue of its own, because the suspension might end behind the user's other changes."""
        author = super().author()
        return author if self._parts is None else ChangeAuthor(f"swaps of {author.name}")

    def _identities(self, listed: NamespaceList) -> list[tuple[int, int]]:
        return [(each.number, each.renamed_epoch) for each in map(listed.named, self._names)]

    def _next_list(self, listed: NamespaceList) -> NamespaceList:
        """Returns the list after the next step of the swap: the suspension, the exchange, or the end of a refused one."""
        for name in self._names:
            listed = self._client.services.databases.with_settings(name, NamespaceChange(), listed)
        if self._identities(listed) == self._after:
            return listed
        if self._after and self._identities(listed) != self._before:
            raise PreconditionFailed("one of the databases was flushed or renamed in the meantime")
        self._after, self._outcome = [], None
        first, second = pair = [listed.named(name) for name in self._names]
        if self._parts is None or not first.suspended_epoch == second.suspended_epoch == self._suspended_epochs[-1]:
            return self._with_suspended(listed, pair)
        if wait_ms := max([part.retryable_for_ms for part in self._parts], default=0):
            self._outcome = PreconditionFailed(
                f"a gRPC client may still retry a write during the next {wait_ms // 1000 + 1} s, and that write would "
                "be applied twice"
            )
            return listed.with_resumed({(each.number, each.suspended_epoch) for each in pair})
        swapped = listed.with_swapped(first, second)
        if not self._before:
            self._client.access.report_removal("namespace_replaced", "SWAPDB", self._names)
        self._before, self._after, self._outcome = self._identities(listed), self._identities(swapped), "OK"
        return swapped.with_token_floor(max([part.revision for part in self._parts], default=0))

    def _with_suspended(self, listed: NamespaceList, pair: list[Namespace]) -> NamespaceList:
        """Returns `listed` with a new suspension of `pair`. An earlier one of this command is not reused, because
        another command may have proposed the same, and won.
        """
        self._parts = None
        if len({is_pinned(each.number) for each in pair}) > 1:
            raise PreconditionFailed(
                "one database is pinned and the other is sharded: convert one of them with `raftcache namespace "
                "convert`"
            )
        if any(each.suspended_epoch not in (0, *self._suspended_epochs) for each in pair):
            raise Unavailable("one of the databases is being swapped, renamed or dropped")
        suspended = listed.with_suspended([replace(each, suspended_epoch=0) for each in pair])
        self._suspended_epochs.append(suspended.epoch)
        return suspended

    def _on_adopted(self, outcome: list[SuspendedPart] | RaftCacheError) -> None:
        if isinstance(outcome, RaftCacheError):
            self._fail(outcome)
        elif self._outcome is not None:
            self._reply(self._outcome)
        elif not self._replied:
            self._parts = outcome
            self.attempt()

    def _fail(self, error: RaftCacheError) -> None:
        self._begun = bool(self._after)  # A suspension alone ends by itself.
        super()._fail(error)


def _select(client: RedisClient, index: bytes) -> object:
    """Runs SELECT, which switches the client to another numbered database. It creates nothing, and needs no right."""
    client.namespace = namespace_of_database(_database_to_select(client.mode, index))
    return "OK"


def _select_in_script(view: SlotView, index: bytes) -> object:
    """Runs SELECT in a script, which may name only the database that it runs in."""
    listed = view.metadata().namespaces
    selected = listed.by_name.get(namespace_of_database(_database_to_select("standalone", index)))
    if selected is not None and selected.number == view.call.namespace:
        return "OK"
    if listed.epoch != view.call.namespaces_epoch:
        raise Unavailable("the database may have been flushed or swapped in the meantime")
    raise refusal("ERR a script cannot select another database, because databases may lie in different shards")


def _note_queued_select(client: RedisClient, index: bytes) -> None:
    """Records the database that a valid SELECT inside MULTI names. Later commands are checked against the user's rights
    in that database. Only a change of the database divides the transaction.
    """
    transaction = client.transaction
    if transaction.open:
        with suppress(CommandError):
            name = namespace_of_database(_database_to_select(client.mode, index))
            if name != (transaction.selected or client.namespace):
                transaction.selected = name
                transaction.phase_ends.add(len(transaction.queued))


def _database_to_select(mode: str, index: bytes) -> int:
    """Returns the number of the database that a SELECT names. Raises: `CommandError` if there is none. As in Redis
    Cluster, a client in cluster mode has only database 0.
    """
    database = parse_int32(index)
    if database and mode == "cluster":
        raise CommandError("ERR SELECT is not allowed in cluster mode")
    return checked_database(database)


def _flush(client: RedisClient, options: ArgumentReader, all_databases: bool) -> object:
    """Runs FLUSHDB or FLUSHALL. Even with ASYNC, the reply waits until no shard serves the flushed keys."""
    options.accept_any((b"SYNC", b"ASYNC"))
    options.finish()
    names = DATABASE_NAMESPACES if all_databases else [client.namespace]
    detail = "all Redis databases" if all_databases else f"namespace {client.namespace}"

    flushed: list[Namespace] = []

    def renumber(listed: NamespaceList) -> NamespaceList:
        # Every attempt replaces only the numbers that the first has found, so a retry does not flush twice.
        if not flushed:
            flushed.extend([listed.by_name[name] for name in names if name in listed.by_name])
            # This node may never learn the outcome, so the event comes before the proposal.
            client.access.report_removal("namespace_flushed", options.name.upper(), [each.name for each in flushed])
        for each in flushed:
            listed.check_not_renamed(each)
        return listed.with_flushed([each.number for each in flushed], client.services.databases.catalog.shard_slots())

    on_flushed = partial(_on_changed, client, f"redis.{options.name}", detail)
    command = [options.name.encode()]
    return DeferredReply(
        lambda done: DatabaseChange(client, command, names, renumber, partial(on_flushed, done)).attempt()
    )


def _flush_in_script(view: SlotView, options: ArgumentReader, all_databases: bool) -> object:
    """Runs FLUSHDB in a script. It deletes the keys one by one, so that they are part of the script's commit."""
    options.accept_any((b"SYNC", b"ASYNC"))
    options.finish()
    delete_all_keys(view)
    view.result.flushed_ms = view.now_ms
    return "OK"


def _swapdb(client: RedisClient, first: bytes, second: bytes) -> object:
    """Runs SWAPDB, which exchanges the keys of two databases. Each number keeps its settings."""
    if client.mode == "cluster":
        raise CommandError("ERR SWAPDB is not allowed in cluster mode")
    numbers = parse_int32(first, "ERR invalid first DB index"), parse_int32(second, "ERR invalid second DB index")
    names = [namespace_of_database(checked_database(number)) for number in numbers]
    if first == second:
        return "OK"
    on_swapped = partial(_on_changed, client, "redis.swapdb", f"namespaces {' and '.join(names)}")
    command = [b"swapdb", first, second]
    return DeferredReply(lambda done: _DatabaseSwap(client, command, names, partial(on_swapped, done)).attempt())


def _on_changed(client: RedisClient, action: str, detail: str, done: Callable[[object], None], reply: object) -> None:
    """Audits a flush or a swap, and tells this node's tracking clients before `done` gets the reply."""
    client.access.record_change(action, detail, reply)
    client.tracker.maintain_feeds()
    done(reply)


def _dbsize(client: RedisClient) -> object:
    """Runs DBSIZE, which counts only the keys that the user may read."""
    return fan_out_with_known_slots(
        client, partial(_dbsize_rounds if readable_keys(client).everything else count_readable_keys, client)
    )


def _dbsize_rounds(client: RedisClient) -> FanoutRounds:
    """Counts the keys of the client's database in one round of requests to the shards, and returns the total."""
    counts = KeyCounts(client.env.gateway.routes.namespace(client.namespace))
    replies = yield count_keys(client, counts.namespace)
    counts.add(replies)
    return counts.keys


def count_keys(client: RedisClient, namespace: int) -> ShardOperations:
    """Returns a `CountKeys` for each shard of `namespace`. In cluster mode, only this node's own shards count."""
    return [(shard, CountKeys(namespace)) for shard in shards_served(client, namespace)]


@dataclass(slots=True)
class KeyCounts:
    """One namespace's counts of keys, bytes, expirations and evictions, summed over several shards."""

    namespace: int
    keys: int = 0
    expiring: int = 0
    used_bytes: int = 0
    expired: int = 0
    evicted: int = 0

    def add(self, replies: list[Reply]) -> None:
        """Adds the shards' replies to `CountKeys` to these totals."""
        for reply in replies:
            counts = result_as(KeyCountResult, reply)
            self.keys += counts.keys
            self.expiring += counts.expiring
            self.used_bytes += counts.record_bytes
            self.expired += counts.expirations
            self.evicted += counts.evictions


def _check_copy(client: RedisClient, key: bytes, destination: bytes, options: ArgumentReader) -> None:
    """Refuses a COPY to another database before it is queued."""
    try:
        read_copy_options(options, client.transaction.selected or client.namespace)
    except CommandError:
        pass  # It is reported when the command runs.


COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("copy", "write denyoom", KEY + KEY + OPTIONS, run=run_copy, access="r rw", on_accepted=_check_copy),
    gateway_command(
        "select",
        "loading stale fast",
        STRING,
        _select,
        RequiredRight.USER,
        run=_select_in_script,
        on_accepted=_note_queued_select,
        pipelined=True,
    ),
    gateway_command(
        "flushdb",
        "write",
        OPTIONS + fixed(all_databases=False),
        _flush,
        RequiredRight.FLUSH_DATABASE,
        run=_flush_in_script,
        in_multi="between",
    ),
    gateway_command(
        "flushall",
        "write",
        OPTIONS + fixed(all_databases=True),
        _flush,
        RequiredRight.FLUSH_ALL_DATABASES,
        in_multi="between",
    ),
    gateway_command("swapdb", "write", STRING + STRING, _swapdb, RequiredRight.NAMED_DATABASES, in_multi="between"),
    gateway_command(
        "dbsize", "readonly fast", NO_ARGUMENTS, _dbsize, RequiredRight.SOME_READ, run=run_dbsize, in_multi="between"
    ),
]
