"""Changes of Redis databases that go through the cluster metadata, such as a flush, a swap or a new quota.

A flush gives the database's namespace a new number, and replies when every shard refuses the old number. A node that
has not heard of the flush is refused too. It then reads the catalog (`Databases.refresh`) and retries. So the flush
waits for no node, and no node can serve a flushed key.

Each shard adopts a change at its own time. So a change that must take effect in several shards at once first suspends
the namespaces there (`SuspendingChange`).
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange, NamespaceList
from raftcache.catalog.seals import check_writer
from raftcache.errors import DeadlineExpired, OutcomeUnknown, PreconditionFailed, RaftCacheError, Unavailable
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.dispatcher import RETRY_DELAY_SECONDS
from raftcache.gateway.redis.dispatch.multi_shard import is_transient
from raftcache.redis.runtime.command_table import CommandCall
from raftcache.redis.runtime.pacing import Done
from raftcache.shard.reconcile.change_queue import user_author
from raftcache.shard.rpc.messages import ChangeAuthor, SuspendedPart
from raftcache.statemachine.model.slots import SlotRanges, is_pinned, pinned_slot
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
    awaits_nodes = False
    """Whether each node that responds must have it too."""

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
        self._is_in_doubt = False
        """Whether such a proposal has had an unknown outcome."""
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
        self._is_in_doubt = True

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        """Returns `metadata` with the change applied, or `metadata` itself if nothing changes."""
        return metadata.with_namespaces(self._change(metadata.namespaces), self._client.writer)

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
                    by_nodes=self.awaits_nodes,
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


class SuspendingChange(DatabaseChange):
    """A change that may take two changes of the list of namespaces, like a rename:

        suspend the namespaces ──► their shards refuse all requests ──► make the change, if that suspension still holds

    The suspension is this command's alone, so two concurrent changes both count. It ends by itself if this node fails.
    """

    def __init__(self, client: RedisClient, command: list[bytes], names: list[str], done: Done) -> None:
        super().__init__(client, command, names, lambda listed: listed, done)
        self._suspended_epochs: list[int] = []
        """The epoch of each suspension that was proposed."""
        self._parts: list[SuspendedPart] | None = None
        """The shards' reports, once they have the last of these suspensions."""
        self._outcome: object = None
        """The reply, if the last proposed list ends the command."""

    def author(self) -> ChangeAuthor:
        """The second step has a queue of its own, because the suspension might end behind the user's other changes."""
        author = super().author()
        return author if self._parts is None else ChangeAuthor(f"swaps of {author.name}")

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        # `with_namespaces` may refuse only the last step, after the others have suspended databases and reported a flush.
        for name in self._names:
            check_writer(metadata.seals, name, self._client.writer)
        return metadata.with_namespaces(self._next_list(metadata.namespaces), self._client.writer)

    def _next_list(self, listed: NamespaceList) -> NamespaceList:
        """Returns the list after the next step, and sets `_outcome` if that is the last."""
        raise NotImplementedError

    def _holds(self, namespaces: list[Namespace]) -> bool:
        """Returns whether the shards have adopted this command's suspension of `namespaces`, and it has not ended."""
        return self._parts is not None and all(
            each.suspended_epoch == self._suspended_epochs[-1] for each in namespaces
        )

    def _with_suspended(self, listed: NamespaceList, namespaces: list[Namespace]) -> NamespaceList:
        """Returns `listed` with a new suspension of `namespaces`. An earlier one of this command is not reused, because
        another command may have proposed the same, and won.
        """
        self._parts = self._outcome = None
        if any(each.suspended_epoch not in (0, *self._suspended_epochs) for each in namespaces):
            raise Unavailable("one of the databases is being flushed, swapped, renamed or dropped")
        suspended = listed.with_suspended([replace(each, suspended_epoch=0) for each in namespaces])
        self._suspended_epochs.append(suspended.epoch)
        return suspended

    def _with_resumed(self, listed: NamespaceList, outcome: object) -> NamespaceList:
        """Ends the command with `outcome` and without its change. Returns `listed` without the suspension."""
        self._outcome = outcome
        return listed.with_resumed({each for each in listed.suspensions() if each[1] == self._suspended_epochs[-1]})

    def _rename_refusal(self, namespaces: list[Namespace]) -> PreconditionFailed | None:
        """Returns why the suspended `namespaces` cannot get other names now, or None if they can."""
        numbers = {each.number for each in namespaces}
        wait_ms = max([part.retryable_for_ms for part in self._parts or [] if part.namespace in numbers], default=0)
        if not wait_ms:
            return None
        return PreconditionFailed(
            f"a gRPC client may still retry a write during the next {wait_ms // 1000 + 1} s, and that write would be "
            "applied twice"
        )

    def _with_swapped(self, listed: NamespaceList, first: Namespace, second: Namespace) -> NamespaceList:
        """Returns `listed` with the names of two suspended namespaces exchanged."""
        revision = max([part.revision for part in self._parts or []], default=0)
        return listed.with_swapped(first, second).with_token_floor(revision)

    def _on_adopted(self, outcome: list[SuspendedPart] | RaftCacheError) -> None:
        if isinstance(outcome, RaftCacheError):
            self._fail(outcome)
        elif self._outcome is not None:
            self._reply(self._outcome)
        elif not self._replied:
            self._parts = outcome
            self._on_suspended()

    def _on_suspended(self) -> None:
        self.attempt()

    def _fail(self, error: RaftCacheError) -> None:
        self._begun = self._begun and self._outcome == "OK"  # A suspension alone ends by itself.
        super()._fail(error)


class DatabaseSwap(SuspendingChange):
    """One SWAPDB in progress. A retry does not swap back."""

    def __init__(self, client: RedisClient, command: list[bytes], names: list[str], done: Done) -> None:
        super().__init__(client, command, names, done)
        self._before: list[tuple[int, int]] = []
        """The `_identities` in the list to which the exchange was last proposed. `_after` has those of its result."""
        self._after: list[tuple[int, int]] = []

    def _identities(self, listed: NamespaceList) -> list[tuple[int, int]]:
        return [(each.number, each.renamed_epoch) for each in map(listed.named, self._names)]

    def _next_list(self, listed: NamespaceList) -> NamespaceList:
        for name in self._names:
            listed = self._client.services.databases.with_settings(name, NamespaceChange(), listed)
        if self._identities(listed) == self._after:
            return listed
        if self._after and self._identities(listed) != self._before:
            raise PreconditionFailed("one of the databases was flushed or renamed in the meantime")
        self._after, self._outcome = [], None
        first, second = pair = [listed.named(name) for name in self._names]
        if is_pinned(first.number) != is_pinned(second.number):
            raise PreconditionFailed(
                "one database is pinned and the other is sharded: convert one of them with `raftcache namespace "
                "convert`"
            )
        if not self._holds(pair):
            return self._with_suspended(listed, pair)
        if refusal := self._rename_refusal(pair):
            return self._with_resumed(listed, refusal)
        swapped = self._with_swapped(listed, first, second)
        if not self._before:
            self._client.access.report_removal("namespace_replaced", "SWAPDB", self._names)
        self._before, self._after, self._outcome = self._identities(listed), self._identities(swapped), "OK"
        return swapped


class DatabaseFlush(SuspendingChange):
    """One FLUSHDB or FLUSHALL in progress. It suspends the pinned databases only if they lie in several shards, where a
    client could otherwise find one database empty, and afterwards still read a key of another.
    """

    def __init__(self, client: RedisClient, command: bytes, names: list[str], done: Done) -> None:
        """`command` is FLUSHDB or FLUSHALL, in upper case."""
        action = f"redis.{command.decode().lower()}"
        detail = "all Redis databases" if command == b"FLUSHALL" else f"namespace {names[0]}"
        super().__init__(client, [command], names, partial(on_changed, client, action, detail, done))
        self._command = command
        self._flushed: list[Namespace] = []
        """The namespaces whose flush was last proposed."""

    def _next_list(self, listed: NamespaceList) -> NamespaceList:
        found = [listed.by_name[name] for name in self._names if name in listed.by_name]
        numbers = {each.number for each in listed.by_name.values()}
        for earlier in self._flushed:
            if self._is_in_doubt or earlier.number in numbers:
                listed.check_not_renamed(earlier)
        if self._is_in_doubt and self._flushed:
            # Only the same numbers are replaced again, so that a retry does not flush twice.
            found = [each for each in found if any(each.number == old.number for old in self._flushed)]
        pinned = [each for each in found if is_pinned(each.number)]
        if len({shard_slots_of(self._client, each) for each in pinned}) > 1 and not self._holds(pinned):
            return self._with_suspended(listed, pinned)
        self._note_flushed(found)
        return listed.with_flushed([each.number for each in found], self._catalog.shard_slots())

    def _note_flushed(self, namespaces: list[Namespace]) -> None:
        """Notes that the next list flushes `namespaces`. This node may never learn the outcome, so it reports them now."""
        if not self._flushed:
            names = [each.name for each in namespaces]
            self._client.access.report_removal("namespace_flushed", self._command.decode(), names)
        self._flushed, self._outcome = namespaces or self._flushed, "OK"


def shard_slots_of(client: RedisClient, pinned: Namespace) -> SlotRanges:
    """Returns the slots of the shard that stores a pinned namespace."""
    slot, shards = pinned_slot(pinned.number), client.services.databases.catalog.shard_slots()
    return next(ranges for ranges in shards if any(lo <= slot < hi for lo, hi in ranges))


def on_changed(client: RedisClient, action: str, detail: str, done: Done, reply: object) -> None:
    """Audits a flush or a swap, and tells this node's tracking clients before `done` gets the reply."""
    if reply == "OK" or isinstance(reply, RaftCacheError):
        client.access.record_change(action, detail, reply)
    client.tracker.maintain_feeds()
    done(reply)
