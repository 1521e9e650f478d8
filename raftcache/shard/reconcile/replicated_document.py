"""A document in the catalog of which every node caches a copy: how it is changed, and how changes spread.

    update ──compare-and-swap──► catalog ──applied by its replicas──► the caches on their nodes
                                             └──pushed by its leader, or pulled──► the caches on all other nodes

Rules of this file:
- a document changes only by compare-and-swap on its *epoch*, its version number. A change is a pure function of the
  current document, so after a lost race or an unknown outcome it is simply applied again;
- a change waits in its node's `ChangeQueue`, and then in that of the catalog's leader. A privileged change skips the
  second queue until it has lost a race. If the leader does not respond or runs an older release, the change proceeds;
- a change is stored (`document_store`) and sent as a patch. A patch applies only to the epoch before its own. A node
  that is further behind than the kept patches gets the whole document;
- every two seconds each node pulls from a random node, in case it has missed a push, and from another if that fails;
- a cached copy may be old. To get the current document, call `read` or `refresh`, which wait in no queue.

The cluster metadata is such a document. Another one needs a `DocumentKind` and a `DocumentCache`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, Protocol, TypeVar

from raftcache.clock import NS_PER_MS
from raftcache.errors import BatchTooLarge, DeadlineExpired, OutcomeUnknown, RaftCacheError, Unavailable
from raftcache.model.ids import CATALOG_SHARD, NodeId, Slot
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.reconcile.change_queue import CLUSTER, ChangeQueue, OnAdmitted
from raftcache.shard.reconcile.document_store import EPOCH, DocumentStore, VersionedDocument
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import CallbackSink, ReplySink, Request
from raftcache.shard.rpc.declaration import Rpc
from raftcache.shard.rpc.endpoint import ignore_response
from raftcache.shard.rpc.messages import ChangeAuthor, DocumentChanges, QueuedChange
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import Get, GetResult, Operation, Scan, ScanResult, TransactionResult

UPDATE_TIMEOUT_NS = 5_000 * NS_PER_MS
"""The timeout of one read or write of the document. It allows for an election in the catalog."""
UPDATE_ATTEMPTS_MAX = 10
"""The most compare-and-swap attempts of one update. Each lost race means that another change has succeeded."""
PULL_EVERY_TICKS = 20
"""The ticks between two pulls from a peer. A node that has missed a change thus tries to catch up within 2 s."""
PULL_RETRY_TICKS = 4
RECENT_PATCHES_MAX = 64
"""The number of recent patches kept in memory for other nodes. It covers a few seconds of frequent changes."""
PATCH_BYTES_MAX = 1 << 20
"""The most bytes of patches in one message. Beyond that, the whole document is sent."""


ReadCatalog = Callable[[Get | Scan, Callable[[object], None]], None]
"""A function that runs a read on the catalog, and calls its callback with the result or the error."""
OnRead = Callable[[RaftCacheError | None], None]


def pack_document(document: VersionedDocument) -> bytes:
    """Returns a document's epoch followed by its encoding, for sending it to another node."""
    return EPOCH.pack(document.epoch) + document.encode()


def unpack_document(payload: bytes) -> tuple[bytes, int]:
    """Returns the document and the epoch from `pack_document`. Raises: `struct.error` if `payload` is too short."""
    return payload[EPOCH.size :], EPOCH.unpack_from(payload)[0]


D = TypeVar("D", bound=VersionedDocument)


class DocumentCache(Protocol[D]):
    """This node's cache of a replicated document, with the functions that decode and patch that type of document."""

    @property
    def newest(self) -> D:
        """The newest version that this node has seen. Until one is stored, it is an empty document of epoch 0."""
        ...

    def adopt(self, document: D) -> None:
        """Replaces the cached copy if `document` is newer."""
        ...

    def decode(self, data: bytes, epoch: int) -> D:
        """Decodes a whole document. Raises: `UnsupportedVersion` if a newer release wrote it; `ValueError`, `KeyError`,
        `TypeError` or `AttributeError` if it is malformed.
        """
        ...

    def patch_between(self, old: D, new: D) -> bytes:
        """Encodes the difference between two versions, so that a node that has `old` can compute `new`."""
        ...

    def patched(self, old: D, patch: bytes, epoch: int) -> D:
        """Applies `patch` to `old`, and returns the result as version `epoch`. Raises: the same errors as `decode`."""
        ...


@dataclass(slots=True, frozen=True)
class DocumentKind:
    """Identifies one replicated document: its key in the catalog, and the RPCs that spread it."""

    key: bytes
    """The document's main key, in the catalog's system namespace."""
    pull: Rpc[int, DocumentChanges | None]
    """The RPC that asks another node for the changes after an epoch. `ReplicatedDocument.changes_since` serves it."""
    push: Rpc[DocumentChanges, int | None]
    """The RPC that sends changes to another node. `ReplicatedDocument.apply_changes` serves it."""
    queue: Rpc[QueuedChange, None]
    """The RPC that queues a change at the catalog's leader. `ReplicatedDocument.on_queued_change` serves it."""


@dataclass(slots=True)
class _Update(Generic[D]):
    """One call of `ReplicatedDocument.update` in progress."""

    number: int
    author: ChangeAuthor
    transform: Callable[[D], D]
    done: Callable[[D | RaftCacheError], None]
    on_doubt: Callable[[], None]
    attempts: int = 0
    in_doubt: bool = False
    """Whether one of its writes has an unknown outcome."""
    queued_at: NodeId | None = None
    """The other node whose queue was asked to admit it."""


class ReplicatedDocument(Generic[D]):
    """One node's access to a replicated document. It updates the catalog's version, and keeps the cache current."""

    def __init__(
        self,
        kind: DocumentKind,
        cache: DocumentCache[D],
        env: Env,
        registry: ReplicaRegistry,
        submit: Callable[[Sequence[Request], ReplySink], None],
    ) -> None:
        self._kind = kind
        self._cache = cache
        self._env = env
        self._registry = registry
        self._submit_to = submit
        self._queue = ChangeQueue(env.clock)
        self._update_count = 0
        self._pushed_epoch = 0
        self._pull_failed = False
        self._store = DocumentStore(kind.key)
        self._has_base = False
        """Whether the catalog is known to store the document as a base version plus patches."""
        self._recent_patches: list[bytes] = []
        """The consecutive patches that led to `_recent_epoch`, oldest first."""
        self._recent_epoch = 0
        self._whole: DocumentChanges | None = None
        """The encoded whole document, cached until the next tick because many nodes may need it at once; or None."""

    # --- Changing it --------------------------------------------------------------------------------------------------

    def update(
        self,
        transform: Callable[[D], D],
        done: Callable[[D | RaftCacheError], None],
        on_doubt: Callable[[], None] = lambda: None,
        *,
        author: ChangeAuthor = CLUSTER,
    ) -> None:
        """Applies `transform` to the document in the catalog, retrying if another change comes in between. `done` gets
        the resulting document, or the error.

        `transform` must be pure. It returns its argument itself if nothing is to change, and may raise a
        `RaftCacheError`. After a write with an unknown outcome, every failure of the catalog is reported as
        `OutcomeUnknown`, because that write may still commit. `on_doubt` is called after each such write.
        """
        self._update_count += 1
        update = _Update(self._update_count, author, transform, done, on_doubt)
        self._queue.add((self._registry.node, update.number), author, partial(self._on_admitted, update))

    def on_queued_change(self, sender: NodeId, change: QueuedChange, respond: OnAdmitted) -> None:
        """Adds another node's change to this node's queue, or removes it. Only the catalog's leader makes others wait,
        so that two nodes do not wait for each other.
        """
        if change.author is not None and self._registry.known_leader(CATALOG_SHARD) == self._registry.node:
            self._queue.add((sender, change.number), change.author, respond)
        else:
            self._queue.remove((sender, change.number))
            respond(None)

    def _on_admitted(self, update: _Update[D], error: RaftCacheError | None) -> None:
        if error is not None:
            update.done(error)
        elif update.author.is_privileged:
            self._attempt(update)
        else:
            self._queue_at_leader(update)

    def _queue_at_leader(self, update: _Update[D]) -> None:
        """Makes the next attempt once the catalog's leader has admitted the update, or has failed to."""
        self._leave_leader_queue(update)
        leader = self._registry.known_leader(CATALOG_SHARD)
        if leader is None or leader == self._registry.node:
            self._attempt(update)
        else:
            update.queued_at, request = leader, QueuedChange(update.number, update.author)
            self._env.rpc.call(leader, self._kind.queue, request, lambda _: self._attempt(update))

    def _leave_leader_queue(self, update: _Update[D]) -> None:
        leader, update.queued_at = update.queued_at, None
        if leader is not None:
            self._env.rpc.call(leader, self._kind.queue, QueuedChange(update.number), ignore_response)

    def _attempt(self, update: _Update[D]) -> None:
        """Reads the document, transforms it and writes it back."""
        update.attempts += 1
        self.refresh(partial(self._on_read, update))

    def _on_read(self, update: _Update[D], error: RaftCacheError | None) -> None:
        if error is not None:
            self._fail(update, error)
            return
        current = self._cache.newest
        try:
            changed = update.transform(current)
        except RaftCacheError as refusal:
            self._finish(update, refusal)
            return
        if changed is current:
            self._finish(update, current)
        else:
            self._write(current, changed, partial(self._on_written, update))

    def _on_written(self, update: _Update[D], outcome: D | RaftCacheError | None) -> None:
        if isinstance(outcome, RaftCacheError) and not outcome.definite:
            update.on_doubt()
        if outcome is None or isinstance(outcome, OutcomeUnknown):
            self._retry(update, has_lost_race=outcome is None)
        elif isinstance(outcome, RaftCacheError):
            self._fail(update, outcome)
        else:
            self._finish(update, outcome)

    def _retry(self, update: _Update[D], *, has_lost_race: bool) -> None:
        """Tries again after a lost race, or after a write with an unknown outcome."""
        update.in_doubt = update.in_doubt or not has_lost_race
        if update.attempts == UPDATE_ATTEMPTS_MAX:
            self._fail(
                update,
                Unavailable("the change repeatedly conflicted with other changes to the cluster metadata; try again"),
            )
        elif has_lost_race:
            self._queue_at_leader(update)
        else:
            self._attempt(update)

    def _fail(self, update: _Update[D], error: RaftCacheError) -> None:
        if update.in_doubt:
            error = OutcomeUnknown(f"the catalog (shard 0) received the change but did not confirm it: {error.message}")
        self._finish(update, _explained(error))

    def _finish(self, update: _Update[D], outcome: D | RaftCacheError) -> None:
        self._leave_leader_queue(update)
        self._queue.remove((self._registry.node, update.number))
        update.done(outcome)

    def _write(self, current: D, changed: D, done: Callable[[D | RaftCacheError | None], None]) -> None:
        """Swaps `current` for `changed`. `done` gets the new document, an error, or None after a lost race."""
        epoch, patch = current.epoch + 1, self._cache.patch_between(current, changed)
        # Cache what the other nodes will decode from the patch, and not `changed` itself.
        outcome = self._cache.patched(current, patch, epoch)
        operation = self._store.write_patch(patch, outcome, has_base=self._has_base)
        settings, size = self._env.settings, operation.request_bytes()
        # An entry that does not fit into a frame could never be replicated, and would stop the catalog for good.
        if size + max(settings.raft.entry_bytes_max, settings.raft.append_bytes_max) > settings.limits.frame_bytes_max:
            done(
                BatchTooLarge(
                    f"this change to the cluster metadata has {size} bytes, which is too large for one log entry"
                )
            )
            return

        def on_result(result: object) -> None:
            if isinstance(result, RaftCacheError):
                done(result)
                return
            assert isinstance(result, TransactionResult), f"a write was answered by {result}"
            if result.succeeded:
                self._adopt(outcome, [patch])
            done(outcome if result.succeeded else None)

        self._submit(operation, on_result)

    def _submit(self, operation: Operation, on_result: Callable[[object], None]) -> None:
        """Sends `operation` to the catalog, and calls `on_result` with its result or error."""
        deadline_ns = self._env.clock.monotonic_ns() + UPDATE_TIMEOUT_NS
        request = Request(None, operation, Slot(-1), deadline_ns, shard=CATALOG_SHARD)
        self._submit_to([request], CallbackSink(lambda reply: on_result(reply.result)))

    # --- Reading it ---------------------------------------------------------------------------------------------------

    def refresh(self, done: OnRead) -> None:
        """Brings the cache up to date by a linearizable read, and then calls `done` with None or an error."""
        self._refresh(self._submit, done, epoch_min=self._cache.newest.epoch)

    def read(self, done: Callable[[D | RaftCacheError], None]) -> None:
        """Like `refresh`, but `done` gets the document, or the error."""

        def on_read(error: RaftCacheError | None) -> None:
            done(self._cache.newest if error is None else _explained(error))

        self.refresh(on_read)

    def _refresh(self, read: ReadCatalog, done: OnRead, *, epoch_min: int = 0) -> None:
        """Brings the cache up to the catalog's epoch, and then calls `done` with None or an error.

        For a linearizable `read`, `epoch_min` is the epoch that was cached before it. A lower epoch in the catalog is
        an error: the cached document then cannot have come from this catalog, and must not count as confirmed.
        """

        def on_head(result: object) -> None:
            if not isinstance(result, GetResult):
                done(_as_error(result))
            elif (result.entry.version if result.entry is not None else 0) < epoch_min:
                done(
                    Unavailable(
                        f"this node's copy of the cluster metadata has epoch {epoch_min}, which the catalog has not "
                        "reached"
                    )
                )
            elif result.entry is None:
                done(None)
            elif result.entry.value:
                done(_error_raised_by(partial(self._apply_full_document, result.entry.value, result.entry.version)))
            else:
                self._has_base = True
                self._catch_up(read, result.entry.version, done, from_base=False)

        read(self._store.read_head(), on_head)

    def _catch_up(self, read: ReadCatalog, epoch: int, done: OnRead, *, from_base: bool) -> None:
        """Applies the stored patches until the cache has `epoch`. It starts from the base if the next one is gone."""
        known = self._cache.newest.epoch
        if known >= epoch:
            done(None)
            return

        def on_result(result: object) -> None:
            error = _error_raised_by(partial(self._apply_read_result, result))
            stuck = self._cache.newest.epoch == known
            if error is not None:
                done(error)
            elif stuck and from_base:
                done(Unavailable(f"the catalog has no patches that lead from epoch {known} to {epoch}"))
            else:
                self._catch_up(read, epoch, done, from_base=stuck)

        read(self._store.read_base() if from_base else self._store.read_patches(after=known, until=epoch), on_result)

    def _apply_read_result(self, result: object) -> None:
        """Applies a page of patches, or the base, to the cache. Raises: `RaftCacheError` if their read failed."""
        if isinstance(result, ScanResult):
            if result.entries:
                last_epoch = self._store.epoch_of(result.entries[-1].key)
                self._apply_patches([entry.value for entry in result.entries], last_epoch)
        elif isinstance(result, GetResult) and result.entry is not None:
            self._apply_full_document(*unpack_document(result.entry.value))
        else:
            raise _as_error(result)

    def _apply_full_document(self, data: bytes, epoch: int) -> None:
        if epoch > self._cache.newest.epoch:
            self._cache.adopt(self._cache.decode(data, epoch))

    def _apply_patches(self, patches: list[bytes], last_epoch: int) -> None:
        """Brings the cache to `last_epoch` with the consecutive `patches`, if they reach back to the cached version."""
        document = self._cache.newest
        behind = last_epoch - document.epoch
        if 0 < behind <= len(patches):
            for patch in patches[-behind:]:
                document = self._cache.patched(document, patch, document.epoch + 1)
            self._adopt(document, patches[-behind:])

    def _adopt(self, document: D, patches: list[bytes]) -> None:
        """Caches `document` if it is newer, and keeps the patches that led to it for other nodes."""
        if document.epoch > self._cache.newest.epoch:
            earlier = self._recent_patches if self._recent_epoch + len(patches) == document.epoch else []
            self._recent_patches, self._recent_epoch = (earlier + patches)[-RECENT_PATCHES_MAX:], document.epoch
            self._cache.adopt(document)

    # --- Spreading it -------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Pushes new changes if this node leads the catalog, and otherwise pulls when that is due."""
        self._queue.tick()
        catalog, self._whole = self._registry.local(CATALOG_SHARD), None
        if catalog is not None and catalog.is_leader:
            if self._pushed_epoch < self._cache.newest.epoch:
                self._push()
        elif self._env.timers.is_due(PULL_RETRY_TICKS if self._pull_failed else PULL_EVERY_TICKS):
            self._pull()

    def on_applied(self, catalog: Replica) -> None:
        """Refreshes the cache from this node's replica of the catalog, which has just applied entries."""
        machine = catalog.machine
        assert machine is not None, "only called after an apply"

        def done(error: RaftCacheError | None) -> None:
            if error is not None:
                # Keep the last version that could be decoded.
                self._report(error)

        self._refresh(lambda operation, on_result: on_result(machine.read(operation, SHARD_WIDE)), done)

    def changes_since(self, epoch: int) -> DocumentChanges | None:
        """Returns the patches since `epoch`, or else the whole document, or None if nothing has changed."""
        newest = self._cache.newest
        if newest.epoch <= epoch:
            return None
        if patches := self._patches_since(epoch):
            return DocumentChanges(newest.epoch, patches=patches)
        if self._whole is None or self._whole.epoch != newest.epoch:
            self._whole = DocumentChanges(newest.epoch, whole=newest.encode())
        return self._whole

    def _patches_since(self, epoch: int) -> list[bytes]:
        """Returns the patches after `epoch`, or none if they are no longer kept, or too large for one message."""
        behind = self._recent_epoch - epoch
        if self._recent_epoch != self._cache.newest.epoch or behind > len(self._recent_patches):
            return []
        patches = self._recent_patches[-behind:]
        return patches if sum(map(len, patches)) <= PATCH_BYTES_MAX else []

    def apply_changes(self, changes: DocumentChanges) -> int | None:
        """Applies changes from another node to the cache, unless they are old or cannot be decoded.

        If earlier patches are missing, it returns the cached epoch, so that the sender can fill the gap. Otherwise it
        returns None.
        """
        try:
            if changes.patches:
                self._apply_patches(changes.patches, changes.epoch)
            elif changes.whole:
                self._apply_full_document(changes.whole, changes.epoch)
        except (ValueError, KeyError, TypeError, AttributeError, RaftCacheError) as error:
            # They are malformed, or from a newer release. The next pull tries another node.
            self._report(error)
            return None
        epoch = self._cache.newest.epoch
        return epoch if not changes.whole and epoch < changes.epoch else None

    def _push(self) -> None:
        """Sends the changes since the last push to all other nodes."""
        epoch = self._cache.newest.epoch
        # A new leader does not know what the last one pushed. Nodes that lack more than the recent patches say so.
        # Only those get the whole document: sending it to hundreds of nodes would stall this one.
        since = max(self._pushed_epoch, epoch - max(1, len(self._recent_patches)))
        changes = DocumentChanges(epoch, patches=self._patches_since(since))
        self._pushed_epoch = epoch
        for node in sorted(self._registry.metadata.nodes):
            if node != self._registry.node:
                self._env.rpc.call(node, self._kind.push, changes, partial(self._on_push_response, node))

    def _on_push_response(self, node: NodeId, epoch: int | RaftCacheError | None) -> None:
        """Sends further changes to a node that lacked earlier patches, and so has answered a push with its `epoch`."""
        if isinstance(epoch, int) and (changes := self.changes_since(epoch)) is not None:
            self._env.rpc.call(node, self._kind.push, changes, ignore_response)

    def _pull(self) -> None:
        others = [node for node in self._registry.nodes() if node != self._registry.node]
        if others:
            connected = [node for node in others if self._env.network.connected(node)]
            self.pull_from(self._env.random.choice(connected or others))

    def pull_from(self, node: NodeId) -> None:
        """Asks `node` for the document's changes after the cached version."""
        self._pull_failed = False
        self._env.rpc.call(node, self._kind.pull, self._cache.newest.epoch, self._on_pulled)

    def _on_pulled(self, changes: DocumentChanges | RaftCacheError | None) -> None:
        self._pull_failed = isinstance(changes, RaftCacheError)
        if isinstance(changes, DocumentChanges):
            self.apply_changes(changes)

    def _report(self, error: Exception) -> None:
        """Emits the event `bad_request_from_node` for a version or patch of the document that could not be read."""
        self._env.observer.event(
            "bad_request_from_node", from_node=self._registry.node, error=str(error) or repr(error)
        )


def _explained(error: RaftCacheError) -> RaftCacheError:
    """Replaces the message of a timeout by one that names the likely cause."""
    if isinstance(error, DeadlineExpired):
        return DeadlineExpired(
            "the catalog (shard 0) did not respond in time; a change needs a majority of its replicas"
        )
    return error


def _as_error(result: object) -> RaftCacheError:
    """Converts the unexpected `result` of a read into `Unavailable`, unless it already is an error."""
    if isinstance(result, RaftCacheError):
        return result
    return Unavailable(f"a read of the catalog returned the unexpected result {result}")


def _error_raised_by(action: Callable[[], None]) -> RaftCacheError | None:
    try:
        action()
    except RaftCacheError as error:
        return error
    return None
