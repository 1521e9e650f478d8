"""Reads the records of one namespace from a running cluster, as a backup does, for a conversion.

The records wait in a temporary file that has no name. So the nodes can release their backup copies before the
conversion writes anything, and the pages of collections can be read a second time without them.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from tempfile import TemporaryFile

from raftcache.admin.v1 import admin_pb2
from raftcache.backup.loader import THREADS, ShardRecords
from raftcache.backup.save import cluster_after_splits, read_backup_copy
from raftcache.errors import RaftCacheError, ShardWasSplit
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import data_prefix, lease_of, namespace_of
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.storage.backup.stream import BackupBlock, Columns, verify_records
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.progress import TransferProgress
from raftcache.toolkit.reporter import Reporter


class LiveCopy:
    """A copy of one `namespace` of the cluster `target`. `backup` is the id under which the nodes know it."""

    def __init__(self, target: Target, namespace: admin_pb2.Namespace, backup: int, reporter: Reporter) -> None:
        self.shards: list[ShardRecords] = []
        self.leased_keys = 0
        self._target = target
        self._namespace = namespace
        self._backup = backup
        self._reporter = reporter
        self._file = TemporaryFile()  # noqa: SIM115 - `close` closes it
        self._lock = threading.Lock()
        self._split: set[int] = set()

    def close(self) -> None:
        self._file.close()

    def read(self, cluster: admin_pb2.GetClusterResponse) -> None:
        """Reads each shard that holds a part of the namespace into `shards`.

        Raises: `CliError`, `RaftCacheError`; `OSError` if the temporary file fails.
        """
        is_pinned = self._namespace.HasField("pinned_slot")
        missing = {self._namespace.pinned_slot} if is_pinned else set(range(SLOT_COUNT))
        while missing:
            shards = [
                shard
                for shard in cluster.shards
                if any(not missing.isdisjoint(range(span.lo, span.hi)) for span in shard.ranges)
            ]
            progress = self._reporter.progress(f"reading {self._namespace.name}", sum(shard.keys for shard in shards))
            progress.run([partial(self._read_shard, cluster, shard, progress) for shard in shards], threads=THREADS)
            missing -= {slot for shard in self.shards for lo, hi in shard.head.ranges for slot in range(lo, hi)}
            if missing:
                cluster = cluster_after_splits(self._target, cluster.cluster, self._split)

    def _read_shard(
        self, cluster: admin_pb2.GetClusterResponse, shard: admin_pb2.Shard, progress: TransferProgress
    ) -> None:
        """Reads a shard from the first replica that can deliver it, and tries the leader last. A shard that has been
        split is only added to `_split`, and `read` continues with the new shards.
        """
        alive = {node.node: node.name for node in cluster.nodes if node.alive}
        nodes = [replica.node for replica in shard.replicas if replica.node in alive]
        with AdminClient(self._target, cluster.cluster) as admin:
            for node in sorted(nodes, key=lambda each: each == shard.leader_node):
                of = admin_pb2.CopyOf(backup=self._backup, shard=shard.shard, node=node)
                try:
                    self._keep(read_backup_copy(admin, of, progress))
                    return
                except ShardWasSplit:
                    self._split.add(shard.shard)
                    return
                except (CliError, RaftCacheError) as error:
                    self._reporter.note(f"shard {shard.shard} from node {alive[node]}: {error.message}")
                finally:
                    with suppress(CliError, RaftCacheError):  # The node releases it by itself after ten minutes.
                        admin.read(admin_pb2.ReleaseCopyRequest(of=of))
        hint = "`raftcache status` shows what is wrong"
        raise CliError(f"no replica of shard {shard.shard} can be read", code=ExitCode.UNAVAILABLE, hint=hint)

    def _keep(self, blocks: Iterator[BackupBlock]) -> None:
        """Verifies the stream of a shard, and stores the blocks that have keys of the namespace or any pages."""
        head, number = next(blocks).head(), self._namespace.number
        prefix = data_prefix(number)
        kept: list[tuple[int, int, int, int]] = []  # Offset and size in the file, plain bytes, number of records.
        leased = 0

        def storing() -> Iterator[Columns]:
            for block in (each for each in blocks if each.records):
                keys, _ = columns = block.columns()
                if any(namespace_of(keys[0]) <= each <= namespace_of(keys[-1]) for each in (number, *PAGE_NAMESPACES)):
                    kept.append((self._append(block.data), len(block.data), block.plain_bytes, block.records))
                yield columns

        def stored() -> Iterator[Columns]:
            for offset, size, plain_bytes, records in kept:
                yield BackupBlock(os.pread(self._file.fileno(), size, offset), plain_bytes, records).columns()

        for keys, records in verify_records(head, storing()):
            leased += sum(
                lease_of(record) > 0 for key, record in zip(keys, records, strict=True) if key.startswith(prefix)
            )
        with self._lock:
            self.shards.append(ShardRecords(head, stored))
            self.leased_keys += leased

    def _append(self, data: bytes) -> int:
        """Adds `data` to the temporary file, and returns its offset."""
        with self._lock:
            offset = self._file.tell()
            self._file.write(data)
            self._file.flush()
        return offset
