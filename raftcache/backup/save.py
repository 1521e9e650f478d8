"""Saves a running cluster. Each shard is read from one of its replicas, and all nodes are read in parallel.

Rules of this file:
- A node is asked to copy all its shards before the first copy is read, so a slow store does not spread the copies over
  time.
- Followers are preferred, because clients depend on the leaders.
- If a node fails, its shards are read from other replicas in the next attempt.
- A shard that is split before its copy is being read is replaced by the two new shards in the next attempt. If it is
  saved, they are left out. So each slot is saved once.
- A shard is saved again if a namespace was renamed after its copy and before that of another shard.
- The users are read last. So the backup is closed if the cluster was closed before its last shard was copied, also if
  the save is resumed much later.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from crc32c import crc32c

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.restore import decode_saved_table
from raftcache.auth.table import AuthTable
from raftcache.backup.restore import verify_files
from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import Corruption, RaftCacheError, ShardWasSplit
from raftcache.storage.backup.archive import BackupArchive
from raftcache.storage.backup.manifest import BackupManifest, BackupSource
from raftcache.storage.backup.stream import BackupBlock, blocks_of
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.progress import TransferProgress
from raftcache.toolkit.reporter import Reporter

NODE_BYTES_PER_SECOND = 6 << 20
"""The default rate limit of a backup is this rate times the number of nodes. On a host without a spare core, it almost
doubles the clients' p99 latency (`benchmarks/operations/backup.py`).
"""
RENAMES_MAX = 5
"""The maximum number of times that a backup copies shards again because a namespace was renamed. Then it fails."""
BACKUP_COPY_POLL_SECONDS = 0.1
DATA_POLL_SECONDS = 0.01
"""The pause after a read of a backup copy returned no data. The node's child process, which produces the data, fills
about half of its pipe in this time, so it does not stall.
"""


def save_backup(
    archive: BackupArchive,
    target: Target,
    reporter: Reporter,
    *,
    resume: bool = False,
    verify: bool = False,
    bytes_per_second: int | None = 0,
) -> BackupManifest:
    """Copies the shards and the users of the cluster `target` into `archive`, and returns the completed manifest.

    `resume` continues an unfinished backup. With `verify`, the backup is read back before it is marked as complete, and
    deleted if it is damaged. `bytes_per_second` limits the rate; 0 means no limit, and None the default for the
    cluster's number of nodes. The default is lifted if a node has to slow writes for the backup.

    Raises: `CliError`, `RaftCacheError`, `ArchiveError`.
    """
    with AdminClient(target) as admin:
        cluster = admin.cluster()
        # Without the right to save, or without a catalog, stop before anything is written.
        restored_from = admin.call_with_retries(admin_pb2.CopyAuthTableRequest()).restored_from
    if any(finding.code == "restoring" for finding in cluster.findings):
        raise CliError("the cluster cannot be saved until its restore is complete", code=ExitCode.PRECONDITION)
    is_default_rate = bytes_per_second is None
    if bytes_per_second is None:
        bytes_per_second = NODE_BYTES_PER_SECOND * len(cluster.nodes)
    if resume:
        manifest = archive.manifest()
    else:
        now_ms = SystemClock().wall_ms()
        manifest = archive.begin(
            cluster=cluster.cluster, settings=dict(cluster.settings), now_ms=now_ms, restored_from=restored_from
        )
    if manifest.cluster != cluster.cluster:
        message = f"{archive.url} is a backup of cluster {manifest.cluster}, and this is cluster {cluster.cluster}"
        raise CliError(message, code=ExitCode.PRECONDITION)
    failed: set[tuple[int, int]] = set()
    split: set[int] = set()
    renames = 0
    while (plan := _choose_sources(cluster, manifest, failed)) or manifest.copied_before_rename():
        if not plan:
            renames += 1
            _discard_outdated_shards(archive, manifest, renames, reporter)
            continue
        records = sum(shard.keys for shards in plan.values() for shard in shards)
        progress = reporter.progress(f"saving {archive.name}", records, bytes_per_second=bytes_per_second)
        saving = _SaveAttempt(archive, manifest, target, reporter, progress, failed, split)
        saving.may_lift_limit = is_default_rate
        tasks = [partial(saving.save_from_node, node, plan[node.node]) for node in cluster.nodes if node.node in plan]
        progress.run(tasks, threads=len(tasks))
        if failed or split:
            cluster = cluster_after_splits(target, manifest.cluster, split)
    with AdminClient(target, manifest.cluster) as admin:
        auth, libraries = _read_users_and_libraries(admin)
    if verify:
        finish_verified(archive, manifest, auth, reporter, libraries=libraries, bytes_per_second=bytes_per_second)
    else:
        archive.finish(manifest, auth, libraries=libraries)
    return manifest


def finish_verified(
    archive: BackupArchive,
    manifest: BackupManifest,
    auth: AuthTable,
    reporter: Reporter,
    *,
    libraries: str = "",
    bytes_per_second: int = 0,
) -> None:
    """Finishes a backup whose shards are saved: adds the users in `auth`, verifies the files, and marks the backup as
    complete. The mark comes last, so that neither a restore nor the retention policy relies on an unverified backup.

    Raises: `Corruption` after deleting an unfinished backup that is damaged; `ArchiveError`.
    """
    try:
        verify = partial(verify_files, archive, reporter=reporter, bytes_per_second=bytes_per_second)
        archive.finish(manifest, auth, verify, libraries=libraries)
    except Corruption:
        if not archive.manifest().complete:
            archive.delete()
        raise


def report_success(target: Target, manifest: BackupManifest) -> None:
    """Tells the cluster that the backup with this manifest has succeeded. Raises: `CliError`, `RaftCacheError`."""
    request = admin_pb2.ReportBackupRequest(age_ms=max(0, SystemClock().wall_ms() - manifest.started_ms))
    with AdminClient(target, manifest.cluster) as admin:
        admin.call_with_retries(request)


def report_undeleted(target: Target, count: int) -> None:
    """Tells the cluster how many old backups the store has refused to delete. Raises: `CliError`, `RaftCacheError`."""
    with AdminClient(target) as admin:
        admin.call_with_retries(admin_pb2.ReportBackupRequest(undeleted=count))


def _discard_outdated_shards(
    archive: BackupArchive, manifest: BackupManifest, renames: int, reporter: Reporter
) -> None:
    """Discards the shards that were saved before a namespace was renamed, so that they are saved again.

    Raises: `CliError` if `renames`, the number of times that this has happened, exceeds `RENAMES_MAX`.
    """
    if renames > RENAMES_MAX:
        hint = "`--resume` continues the backup"
        raise CliError("namespaces keep being converted or renamed", code=ExitCode.UNAVAILABLE, hint=hint)
    reporter.note("a namespace was converted or renamed during the backup, so some shards are saved again")
    archive.discard_shards(manifest, manifest.copied_before_rename())


def cluster_after_splits(target: Target, cluster_id: int, split: set[int]) -> admin_pb2.GetClusterResponse:
    """Returns the state of the cluster, once it shows that the shards in `split` have given their slots to new shards.

    Raises: `CliError` if that takes longer than the timeout of `target`.
    """
    clock = SystemClock()
    give_up_ns = clock.monotonic_ns() + int(target.timeout * NS_PER_SECOND)
    while True:
        with AdminClient(target, cluster_id) as admin:
            cluster = admin.cluster()
        unrecorded = [shard.shard for shard in cluster.shards if shard.ranges and shard.shard in split]
        if not unrecorded:
            return cluster
        if clock.monotonic_ns() > give_up_ns:
            hint = "`raftcache status` shows what is wrong"
            raise CliError(f"the split of shard {unrecorded[0]} is not finishing", code=ExitCode.UNAVAILABLE, hint=hint)
        time.sleep(BACKUP_COPY_POLL_SECONDS)


def _read_users_and_libraries(admin: AdminClient) -> tuple[AuthTable, str]:
    """Returns the cluster's current users, roles and tokens, and its function libraries. Raises: `Corruption`."""
    request = admin_pb2.CopyAuthTableRequest()
    response = admin.call_with_retries(request)
    if crc32c(response.auth_table + response.libraries) != response.crc32c:
        raise Corruption("the users and roles were corrupted in transit")
    return decode_saved_table(response.auth_table), response.libraries.decode()


def _choose_sources(
    cluster: admin_pb2.GetClusterResponse, manifest: BackupManifest, failed: set[tuple[int, int]]
) -> dict[int, list[admin_pb2.Shard]]:
    """Chooses a source replica for each shard that is not saved yet, and returns the shards grouped by node id.

    It prefers the node from which the shard is partly saved, then nodes with disk space, then followers, then the
    node with the fewest shards. Partly saved and small shards come first: none reuses disk space until it is read.

    `failed` holds the (shard, node) pairs to avoid. Raises: `CliError` if a shard has no replica left.
    """
    plan: dict[int, list[admin_pb2.Shard]] = {node.node: [] for node in cluster.nodes if node.alive}
    saved_slots = manifest.saved_slots()
    full = {finding.node for finding in cluster.findings if finding.code == "disk_full"}
    for shard in sorted(cluster.shards, key=lambda each: (each.shard not in manifest.shards, each.state_bytes)):
        if all(saved_slots.issuperset(range(each.lo, each.hi)) for each in shard.ranges):
            continue
        saved = manifest.shards.get(shard.shard)
        ranked = [
            (saved is None or saved.source.node != node, node in full, node == shard.leader_node, len(plan[node]), node)
            for node in [replica.node for replica in shard.replicas]
            if node in plan and (shard.shard, node) not in failed
        ]
        if not ranked:
            hint = "`raftcache status` shows what is wrong"
            raise CliError(f"no replica of shard {shard.shard} can be saved", code=ExitCode.UNAVAILABLE, hint=hint)
        plan[min(ranked)[-1]].append(shard)
    return {node: shards for node, shards in plan.items() if shards}


class _SaveAttempt:
    """One attempt to save the unfinished shards of a backup. It adds each (shard, node) pair that fails to the set
    `failed`, and each shard that turns out to have been split to the set `split`.
    """

    def __init__(
        self,
        archive: BackupArchive,
        manifest: BackupManifest,
        target: Target,
        reporter: Reporter,
        progress: TransferProgress,
        failed: set[tuple[int, int]],
        split: set[int],
    ) -> None:
        self.may_lift_limit = False
        """Whether the rate limit ends as soon as a node slows writes for the backup."""
        self._archive = archive
        self._manifest = manifest
        self._target = target
        self._reporter = reporter
        self._progress = progress
        self._failed = failed
        self._split = split

    def save_from_node(self, node: admin_pb2.Node, shards: list[admin_pb2.Shard]) -> None:
        """Saves `shards` from the replicas on `node`, and stops at the first that fails. If the node's address is
        unreachable from here, or the credentials cannot be used there, another node relays the calls.
        """
        endpoints = tuple(
            dict.fromkeys((*self._target.usable_addresses([node.client_address]), *self._target.endpoints))
        )
        wanted = [admin_pb2.CopyOf(backup=self._manifest.id, shard=shard.shard, node=node.node) for shard in shards]
        with AdminClient(replace(self._target, endpoints=endpoints), self._manifest.cluster) as admin:
            try:
                for of in wanted:
                    with self._skipping_split_shard(admin, of):
                        _request_backup_copy(admin, of)
                for of in wanted:
                    with self._skipping_split_shard(admin, of):
                        self._save_shard(admin, of)
            except (CliError, RaftCacheError) as error:
                self._reporter.note(f"shard {of.shard} from node {node.name}: {error.message}")
                self._failed.add((of.shard, of.node))
                with suppress(CliError, RaftCacheError):
                    for of in wanted:
                        _release_backup_copy(admin, of)

    @contextmanager
    def _skipping_split_shard(self, admin: AdminClient, of: admin_pb2.CopyOf) -> Iterator[None]:
        """Leaves the shard to the next attempt if the `with` block finds that it was split."""
        try:
            yield
        except ShardWasSplit:
            self._split.add(of.shard)
            _release_backup_copy(admin, of)

    def _save_shard(self, admin: AdminClient, of: admin_pb2.CopyOf) -> None:
        """Streams a shard's backup copy into the archive, resuming if a part of the same copy is saved already."""
        made = _await_backup_copy(admin, of, self._progress)
        source = BackupSource(of.node, made.copy, taken_ms=SystemClock().wall_ms() - made.age_ms)
        begun = self._manifest.shards.get(of.shard)
        parts = begun.parts if begun is not None and begun.source == source else []
        self._progress.advance(records=sum(part.records for part in parts))
        offset = sum(part.stored_bytes - part.encryption_bytes for part in parts)
        request = admin_pb2.ReadCopyRequest(of=of, copy=made.copy, offset=offset)
        blocks = _read_blocks(admin, request, self._progress, may_lift_limit=self.may_lift_limit)
        self._archive.save_shard(self._manifest, source, blocks, begun if parts else None)
        _release_backup_copy(admin, of)


def read_backup_copy(admin: AdminClient, of: admin_pb2.CopyOf, progress: TransferProgress) -> Iterator[BackupBlock]:
    """Has a node copy a shard, and returns all blocks of the copy. The caller must release it."""
    request = admin_pb2.ReadCopyRequest(of=of, copy=_await_backup_copy(admin, of, progress).copy)
    return _read_blocks(admin, request, progress, may_lift_limit=False)


def _read_blocks(
    admin: AdminClient, request: admin_pb2.ReadCopyRequest, progress: TransferProgress, *, may_lift_limit: bool
) -> Iterator[BackupBlock]:
    """Yields the blocks of a backup copy, and counts each toward the progress and the rate limit.

    Raises: `Corruption` if a checksum is wrong.
    """

    def read_chunks() -> Iterator[bytes]:
        while True:
            response = admin.call_with_retries(request)
            data = response.data
            if crc32c(data) != response.crc32c:
                raise Corruption(f"the bytes at {request.offset} were corrupted in transit")
            if response.slows_writes and may_lift_limit:
                progress.lift_limit()
            if not data:
                progress.pause(DATA_POLL_SECONDS)
            request.offset += len(data)
            yield data

    for block in blocks_of(read_chunks()):
        if block.plain_bytes and not block.records:
            # The shard's header. The total of the progress bar has counted only keys so far.
            progress.expect_more(records=block.head().page_records)
        progress.advance(records=block.records, size=block.plain_bytes)
        yield block


def _await_backup_copy(
    admin: AdminClient, of: admin_pb2.CopyOf, progress: TransferProgress
) -> admin_pb2.CopyShardResponse:
    while not (made := _request_backup_copy(admin, of)).copy:
        progress.pause(BACKUP_COPY_POLL_SECONDS)
    return made


def _request_backup_copy(admin: AdminClient, of: admin_pb2.CopyOf) -> admin_pb2.CopyShardResponse:
    """Asks a node for a backup copy of a shard. The call may be repeated, and returns the copy's id once it is ready."""
    return admin.call_with_retries(admin_pb2.CopyShardRequest(of=of))


def _release_backup_copy(admin: AdminClient, of: admin_pb2.CopyOf) -> None:
    """Tells a node that it may delete its backup copy of a shard."""
    admin.call_with_retries(admin_pb2.ReleaseCopyRequest(of=of))
