"""A node's home on disk, as the host uses it: the first steps into a cluster, and the last directory it knew.

    directory.json      the newest directory seen: routes and addresses for the next start
    directory.patch     of a large directory: what has changed since directory.json was written
    init-plan.json      the cluster that an `init` on this node is making; kept, so that a repeated `init` goes on with it

Rules of this file:
- all files are replaced atomically and synced, and carry a checksum: one wrong digit in a directory would misdirect what
  this node does to its replicas;
- a patch names the epoch that it was made from, and is ignored beside another one;
- all are copies of what others have, too: where the disk is full they are saved later, where they are damaged the node
  asks the others;
- a log that is opened *fresh* belongs to an init or join that did not finish: what lies there is removed.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator
from typing import NoReturn

from crc32c import crc32c

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import Corruption, PreconditionFailed
from raftcache.ids import CATALOG_SHARD, ClusterId
from raftcache.storage import quarantine
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.data_directory import LOG, NO_CLUSTER, REPLICAS, DataDirectory
from raftcache.storage.fs.disk import Disk, make_directory, read_file, remove_tree
from raftcache.storage.wal.wal import Wal, WalConfig

METADATA_FILE = "directory.json"
PATCH_FILE = "directory.patch"
PLAN_FILE = "init-plan.json"

PATCH_BYTES_MAX = 16 << 10
"""Four pages, whose syncs cost more than their bytes. A directory up to this size is always written whole."""


class DiskNodeFiles:
    """Implements the host's `NodeFiles` over an open data directory."""

    def __init__(
        self, disk: Disk, data: DataDirectory, wal_config: WalConfig, fatal: Callable[[str], NoReturn]
    ) -> None:
        self._disk = disk
        self._data = data
        self.files = data.files
        self._wal_config = wal_config
        self._fatal = fatal
        self._base: ClusterMetadata | None = None
        """What this process has durably written to `METADATA_FILE`, if patches may refer to it."""

    @property
    def cluster(self) -> ClusterId | None:
        """The cluster that this node is committed to; None before init or join."""
        cluster = self._data.identity.cluster
        return None if cluster == NO_CLUSTER else cluster

    @property
    def boot_ids(self) -> BootHistory:
        """By which peers tell this directory from a copy."""
        return self._data.boot_ids

    def load_metadata(self) -> ClusterMetadata | None:
        """Raises: `Corruption`, `UnsupportedVersion`."""
        base, path = self._load(METADATA_FILE), f"{self._data.path}/{PATCH_FILE}"
        if base is None or not self._disk.exists(path):
            return base
        content = read_file(self._disk, path)
        metadata = _with_patch(base, content, path)
        self.files.remember(path, content)
        return metadata

    def save_metadata(self, metadata: ClusterMetadata) -> bool:
        """Durable on return; False where the disk is full."""
        if self._base is not None:
            patch = patch_between(self._base, metadata)
            if len(patch) <= PATCH_BYTES_MAX:
                return self._save(PATCH_FILE, metadata.epoch, b"%d\n" % self._base.epoch + patch)
        self._base, document = None, metadata.encode()
        if not self._save(METADATA_FILE, metadata.epoch, document):
            return False
        # The old patch may be damaged, which would cost every start its directory.
        if self._disk.exists(f"{self._data.path}/{PATCH_FILE}") and not self._save(PATCH_FILE, 0, b"0\n"):
            return False
        if len(document) > PATCH_BYTES_MAX and self.cluster:
            self._base = metadata
        return True

    def load_plan(self) -> ClusterMetadata | None:
        """Raises: `Corruption`, `UnsupportedVersion`."""
        return self._load(PLAN_FILE)

    def save_plan(self, plan: ClusterMetadata) -> bool:
        """Durable on return; False where the disk is full. Raises: `PreconditionFailed` while data is set aside."""
        # A script that runs `init` at every start would turn the loss of a cluster into an empty one that looks healthy.
        if kept := quarantine.list_quarantined(self._disk, self._data.path):
            raise PreconditionFailed(
                f"{kept[0]} keeps the data of an earlier cluster: save it with `raftcache recover`, and move it away"
            )
        return self._save(PLAN_FILE, plan.epoch, plan.encode())

    def _load(self, name: str) -> ClusterMetadata | None:
        path = f"{self._data.path}/{name}"
        if not self._disk.exists(path):
            return None
        content = read_file(self._disk, path)
        metadata = decode_metadata(content, path)
        self.files.remember(path, content)
        return metadata

    def _save(self, name: str, epoch: int, document: bytes) -> bool:
        path = f"{self._data.path}/{name}"
        try:
            head = b"%d %08x\n" % (epoch, _checksum(epoch, document))
            self.files.write(path, head + document)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                self._fatal(f"{path}: {error}")
            return False
        return True

    def join_cluster(self, cluster: ClusterId) -> None:
        """This node is a member from here on; durable on return."""
        self._data.set_cluster(cluster)

    def require_level(self, level: int) -> None:
        """Releases that do not know this feature level do not start here any more; durable on return. Raises: `StorageFull`."""
        self._data.require_level(level)

    def open_wal(self, cluster: ClusterId, *, fresh: bool) -> Wal:
        """The node's log. Raises: see `Wal.open`."""
        if not fresh:
            wal = self._data.open_log(self._wal_config, fatal=self._fatal)
            # What a crash left of replicas that had gone. Where it cannot be deleted, it lies there until the next start.
            with contextlib.suppress(OSError):
                self._data.delete_replica_directories(wal.removed())
            return wal
        try:
            for name in (LOG, REPLICAS):
                if self._disk.exists(f"{self._data.path}/{name}"):
                    remove_tree(self._disk, f"{self._data.path}/{name}")
            make_directory(self._disk, f"{self._data.path}/{REPLICAS}")
        except OSError as error:
            self._fatal(f"{self._data.path}: {error}")
        identity = self._data.identity
        return Wal.open(
            self._disk,
            f"{self._data.path}/{LOG}",
            self._wal_config,
            (cluster, identity.node),
            incarnation=identity.incarnation,
            on_recovered=self._data.boot_ids.begin,
            fatal=self._fatal,
        )


def is_replaceable(disk: Disk, data: DataDirectory) -> bool:
    """Whether the cluster could replace this node. If not, starting over would make a passing fault of the disk final."""
    try:
        voters = read_metadata(disk, data.path).shards[CATALOG_SHARD].voters()
    except (Corruption, OSError, KeyError):
        return True
    return 2 * sum(voter.node != data.identity.node for voter in voters) > len(voters)


def read_metadata(disk: Disk, home: str) -> ClusterMetadata:
    """The copy in a data directory. Raises: `Corruption`, `UnsupportedVersion`, `FileNotFoundError`."""
    whole, patch = f"{home}/{METADATA_FILE}", f"{home}/{PATCH_FILE}"
    base = decode_metadata(read_file(disk, whole), whole)
    return _with_patch(base, read_file(disk, patch), patch) if disk.exists(patch) else base


def decode_metadata(content: bytes, path: str) -> ClusterMetadata:
    """Of `METADATA_FILE` or `PLAN_FILE`. Raises: `Corruption`, `UnsupportedVersion`."""
    with _translate_decode_errors(path):
        return ClusterMetadata.decode(*_verify_checksum(content))


def _with_patch(base: ClusterMetadata, content: bytes, path: str) -> ClusterMetadata:
    with _translate_decode_errors(path):
        document, epoch = _verify_checksum(content)
        base_epoch, _, patch = document.partition(b"\n")
        return apply_patch(base, patch, epoch) if int(base_epoch) == base.epoch else base


def _verify_checksum(content: bytes) -> tuple[bytes, int]:
    """A file's document and epoch. Raises: `ValueError`."""
    head, _, document = content.partition(b"\n")
    epoch, checksum = head.split()
    if int(checksum, 16) != _checksum(int(epoch), document):
        raise ValueError("its checksum is wrong")
    return document, int(epoch)


@contextlib.contextmanager
def _translate_decode_errors(path: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Corruption(f"{path} is damaged ({error})", metadata={"file": path}) from error


def _checksum(epoch: int, document: bytes) -> int:
    return crc32c(b"%d\n" % epoch + document)
