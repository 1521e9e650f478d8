"""The calls of `raftcache backup save` and `raftcache backup restore`, answered by any node.

A restore goes through the log of a new cluster, so the numbers of nodes and shards do not matter. Its op keeps the stage:

    [init ──► AWAITED ──►] begin ──► LOADING ──keys, ...──► finish ──► LOADED ──each shard refuses more keys──► DONE

Until DONE every step may be repeated, and clients are refused: they would miss keys, and get fencing tokens that are too low.
So a cancelled restore leaves the cluster closed; to begin it again resumes it. Only a cancel at AWAITED opens the cluster.

A cluster that is open takes a restore if it holds no keys and no leases. Its revisions do not matter: those of a restore are higher.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.changes.job_submit import with_op
from raftcache.catalog.jobs import OPERATOR, OpState
from raftcache.catalog.metadata import Directory
from raftcache.catalog.restore import AWAITED, Restoration, Stage
from raftcache.errors import InvalidRequest, OutcomeUnknown, PreconditionFailed, RaftCacheError, Unavailable
from raftcache.ids import NodeId, ShardId
from raftcache.node.admin.peer_client import Questions, outcome_of
from raftcache.node.node import Host
from raftcache.shard.request import OneReply, Reply, Request
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_COPY, KIND_READ_COPY, KIND_RELEASE_COPY
from raftcache.shard.settings import MS
from raftcache.shard.state.backups import DATA
from raftcache.statemachine.model.restore_revisions import LOADING_REVISIONS, first_revision
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import (
    CountKeys,
    IncrementResult,
    Operation,
    Scan,
    TransactionResult,
    WriteResult,
)
from raftcache.statemachine.operations.internal.restore import Restore, SavedKey
from raftcache.statemachine.tables.leases import FENCES, LEASES

REQUEST_TIMEOUT_NS: Final = 10_000 * MS
"""As for a client's call without a deadline."""


class BackupAdministrator:
    """Serves the admin calls that save and restore backups on this node. It implements
    `node.admin.model.BackupAdministration`.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._questions = Questions(host)

    # --- Saving -------------------------------------------------------------------------------------------------------

    async def copy(self, backup: int, shard: ShardId, node: NodeId) -> tuple[int, int]:
        """Has `node` copy the shard, with all writes that were acknowledged before the first such call.

        Returns the copy's id and its age in ms; the id is 0 until it is made. Raises: `PreconditionFailed` if this node cannot.
        """
        self._check_copy(backup, shard, node)
        index_min = (await self._read_nothing(shard)).index
        answer = await self._questions.ask(node, KIND_COPY, {"backup": backup, "shard": shard, "index_min": index_min})
        return answer["copy"], answer["age_ms"]

    async def read(self, backup: int, shard: ShardId, node: NodeId, *, copy: int, offset: int) -> bytes:
        """See `BackupCopy.read`. Raises: `PreconditionFailed` if the copy is gone or damaged."""
        self._check_copy(backup, shard, node)
        payload = json.dumps({"backup": backup, "shard": shard, "copy": copy, "offset": offset}).encode()
        answer = await self._questions.ask_bytes(node, KIND_READ_COPY, payload, REQUEST_TIMEOUT_NS)
        if not answer.startswith(DATA):
            raise OutcomeUnknown(f"node {node} answered {unwrap(answer)} instead of data")
        return answer[len(DATA) :]

    async def release(self, backup: int, shard: ShardId, node: NodeId) -> None:
        """Frees the copy."""
        self._check_copy(backup, shard, node)
        await self._questions.ask(node, KIND_RELEASE_COPY, {"backup": backup, "shard": shard})

    def _check_copy(self, backup: int, shard: ShardId, node: NodeId) -> None:
        """Validates a request to copy a shard. Raises: `InvalidRequest` for an invalid backup id or an unknown shard or
        node; `Unavailable` outside a cluster.
        """
        _check_backup(backup)
        if shard not in self._shards():
            raise InvalidRequest(
                f"there is no shard {shard} with keys; `raftcache shard list` names them", metadata={"field": "shard"}
            )
        if node not in self._host.running().directory.nodes:
            raise InvalidRequest(
                f"there is no node {node}; `raftcache node list` names them", metadata={"field": "node"}
            )

    # --- Restoring ----------------------------------------------------------------------------------------------------

    async def begin_restore(self, backup: int, *, revision: int, saved_ms: int) -> Restoration:
        """Begins or resumes the restore of `backup`, closes the cluster to clients, and returns the state of the
        restore.

        `revision` is the highest revision in the backup, and `saved_ms` the time at which it was saved.

        Raises: `PreconditionFailed` if the cluster holds keys or leases, or has had another or a completed restore.
        """
        _check_backup(backup)
        directory = await self._update(lambda old: old)
        if directory.restore_op is None:
            await self._check_empty(directory)
        now_ms = self._host.clock.wall_ms()
        begun = Restoration(backup, first_revision(saved=revision, saved_ms=saved_ms, now_ms=now_ms), Stage.LOADING)
        restoration = _restoration_of(await self._update(partial(_begun, begun, now_ms)), backup)
        if restoration.stage is Stage.DONE:
            # Success would tell somebody who wants to undo a wrong delete that the keys are back.
            raise PreconditionFailed(
                f"this backup is restored already, and the cluster is open; nothing was changed. {_ONLY_NEW}"
            )
        return restoration

    async def restore(self, backup: int, namespace: str | None, keys: list[SavedKey]) -> None:
        """Writes keys of a namespace; None: fences. Raises: `InvalidRequest`, `PreconditionFailed`, what a write raises."""
        engine = self._host.running()
        directory = engine.directory
        op = directory.restore_op
        if (
            op is None
            or not op.open
            or op.goal == AWAITED
            or (namespace is not None and namespace not in directory.namespaces.by_name)
        ):
            directory = await self._update(lambda old: old)
        revision = _restoration_of(directory, backup).revision
        number = FENCES if namespace is None else directory.namespaces.named(namespace).number
        by_shard: dict[ShardId, list[SavedKey]] = {}
        for saved in keys:
            by_shard.setdefault(engine.owner(slot_of(saved.key)), []).append(saved)
        for shard in list(by_shard):
            operation = Restore(revision, by_shard[shard], number)
            operation.check(self._host.surroundings.limits, internal=True)
            result = (await self._submit(shard, operation)).result
            if not (isinstance(result, WriteResult) and result.succeeded):
                raise PreconditionFailed(f"shard {shard} takes no more keys of a backup: its restore has ended")

    async def finish_restore(self, backup: int) -> None:
        """All keys are written: opens the cluster to clients. Raises: `PreconditionFailed`, what a write raises."""
        directory = await self._update(partial(_advanced, backup, Stage.LOADED, self._host.clock.wall_ms()))
        revision = _restoration_of(directory, backup).revision + LOADING_REVISIONS
        for shard in self._shards():
            await self._submit(shard, Restore(revision, []))
        await self._update(partial(_advanced, backup, Stage.DONE, self._host.clock.wall_ms()))

    async def _check_empty(self, directory: Directory) -> None:
        """Checks that no shard holds data. Raises: `PreconditionFailed` if one has keys or leases; `Unavailable` while
        namespaces are changing.
        """
        contents = {each.number: f"keys in the namespace {name}" for name, each in directory.namespaces.by_name.items()}
        for number, what in (contents | {LEASES: "leases or locks"}).items():
            for shard in self._shards():
                counts = (await self._submit(shard, CountKeys(number))).result
                if not isinstance(counts, TransactionResult):
                    raise Unavailable(f"shard {shard} does not know all namespaces yet; try again")
                keys = counts.results[0]
                if not isinstance(keys, IncrementResult) or keys.value:
                    raise PreconditionFailed(
                        f"this cluster holds {what}; nothing was changed. If clients came too early, stop them and delete "
                        f"what they wrote. {_ONLY_NEW}"
                    )

    # --- The cluster --------------------------------------------------------------------------------------------------

    def _shards(self) -> list[ShardId]:
        return [shard.shard for shard in self._host.running().directory.shards.values() if shard.ranges]

    async def _read_nothing(self, shard: ShardId) -> Reply:
        """Makes a minimal linearizable read of the shard. The reply's `index` covers every write that was acknowledged
        before.
        """
        return await self._submit(shard, Scan(b"", b"\0", limit=1, bytes_max=1))

    async def _submit(self, shard: ShardId, operation: Operation) -> Reply:
        deadline_ns = self._host.clock.monotonic_ns() + REQUEST_TIMEOUT_NS
        request = Request(None, operation, SHARD_WIDE, deadline_ns, shard=shard)
        reply: Reply = await outcome_of(lambda done: self._host.submit([request], OneReply(done)))
        if isinstance(reply.result, RaftCacheError):
            raise reply.result
        return reply

    async def _update(self, transform: Callable[[Directory], Directory]) -> Directory:
        return await outcome_of(partial(self._host.running().shared_directory.update, transform))


_ONLY_NEW: Final = (
    "A backup is restored into a new cluster: start nodes on empty directories, and run `raftcache init --for-restore`"
)


def _check_backup(backup: int) -> None:
    if not backup:
        raise InvalidRequest("the number of the backup is missing", metadata={"field": "backup"})


def _restoration_of(directory: Directory, backup: int) -> Restoration:
    op = directory.restore_op
    if op is None or not isinstance(op.goal, Restoration) or op.goal == AWAITED:
        raise PreconditionFailed("no restore has begun in this cluster")
    if op.goal.backup != backup:
        raise PreconditionFailed(f"this cluster has keys of another backup; nothing was changed. {_ONLY_NEW}")
    if op.state is OpState.CANCELLED:
        raise PreconditionFailed(
            f"the restore (op {op.id}) was cancelled. The cluster stays closed until it is run again"
        )
    return op.goal


def _begun(restoration: Restoration, now_ms: int, directory: Directory) -> Directory:
    op = directory.restore_op
    if op is None:
        directory = with_op(directory, restoration, OPERATOR, now_ms)
    elif op.goal == AWAITED:
        directory = directory.with_op(replace(op, goal=restoration, what=restoration.describe(directory.short_name)))
    elif op.state is OpState.CANCELLED:
        directory = directory.with_op(replace(op, state=OpState.QUEUED, ended_ms=0))
    return _advanced(restoration.backup, Stage.LOADING, now_ms, directory)


def _advanced(backup: int, stage: Stage, now_ms: int, directory: Directory) -> Directory:
    old, op = _restoration_of(directory, backup), directory.restore_op
    if op is None or not op.open or old.stage > stage:
        return directory
    op = replace(op, goal=replace(old, stage=stage))
    if stage is Stage.DONE:
        return directory.with_op(op.ended(OpState.DONE, now_ms))
    step = "send the keys" if stage is Stage.LOADING else "open the shards"
    return directory.with_op(
        op.running(now_ms, left=Stage.DONE - stage, waits_for=f"`raftcache backup restore` to {step}")
    )
