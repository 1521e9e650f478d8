"""The node-level files in a data directory: the cached cluster metadata, the plan of a running `init`, and the log.

    metadata.json       the newest cluster metadata seen: routes and addresses for the next start
    metadata.patch      if the metadata is large: what has changed since metadata.json was written
    init-plan.json      the cluster that an `init` on this node is creating, so that a repeated `init` continues it

Rules of this file:
- All files are replaced atomically, synced and checksummed. One wrong digit in the metadata would misdirect what this
  node does to its replicas.
- A patch names the epoch that it is based on, and is ignored next to metadata of another epoch.
- Other nodes have the same information. So if the disk is full a file is saved later, and if it is damaged the node
  asks the others.
- Opening the log as *fresh* removes what an unfinished init or join has left.
"""

import contextlib
import errno
import re
from collections.abc import Callable, Iterator
from typing import NoReturn

from crc32c import crc32c

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.patch import apply_patch, patch_between
from raftcache.errors import Corruption, PreconditionFailed, UnsupportedVersion
from raftcache.model.ids import CATALOG_SHARD, ClusterId
from raftcache.storage import quarantine
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.data_directory import LOG, NO_CLUSTER, REPLICAS, DataDirectory
from raftcache.storage.fs.disk import Disk, make_directory, read_file, remove_tree
from raftcache.storage.wal.wal import Wal, WalConfig

METADATA_FILE = "metadata.json"
PATCH_FILE = "metadata.patch"
PLAN_FILE = "init-plan.json"

PATCH_BYTES_MAX = 16 << 10
"""The maximum size of the patch file, which holds changes to the saved metadata. Metadata up to this size is always
written whole. It is four disk pages; at that size the syncs cost more than writing the bytes.
"""


class DiskNodeFiles:
    """Implements `NodeFiles` on an open data directory."""

    def __init__(
        self, disk: Disk, data: DataDirectory, wal_config: WalConfig, fatal: Callable[[str], NoReturn]
    ) -> None:
        self._disk = disk
        self._data = data
        self.files = data.files
        self._wal_config = wal_config
        self._fatal = fatal
        self._base: ClusterMetadata | None = None
        """The metadata that this process last wrote whole, or None if there is none worth patching."""

    @property
    def cluster(self) -> ClusterId | None:
        cluster = self._data.identity.cluster
        return None if cluster == NO_CLUSTER else cluster

    @property
    def boot_ids(self) -> BootHistory:
        return self._data.boot_ids

    def load_metadata(self) -> ClusterMetadata | None:
        """Returns the saved metadata with its patch applied, or None. Raises: `Corruption`, `UnsupportedVersion`."""
        base, path = self._load(METADATA_FILE), f"{self._data.path}/{PATCH_FILE}"
        if base is None or not self._disk.exists(path):
            return base
        content = read_file(self._disk, path)
        metadata = _with_patch(base, content, path)
        self.files.remember(path, content)
        return metadata

    def save_metadata(self, metadata: ClusterMetadata) -> bool:
        """Durably saves the metadata, whole or as a patch. Returns False if the disk is full."""
        if self._base is not None:
            patch = patch_between(self._base, metadata)
            if len(patch) <= PATCH_BYTES_MAX:
                return self._save(PATCH_FILE, metadata.epoch, b"%d\n" % self._base.epoch + patch)
        self._base, document = None, metadata.encode()
        if not self._save(METADATA_FILE, metadata.epoch, document):
            return False
        # Empty the old patch: if it were damaged, every start would fail to load the metadata.
        if self._disk.exists(f"{self._data.path}/{PATCH_FILE}") and not self._save(PATCH_FILE, 0, b"0\n"):
            return False
        if len(document) > PATCH_BYTES_MAX and self.cluster:
            self._base = metadata
        return True

    def load_plan(self) -> ClusterMetadata | None:
        """Returns the initial cluster metadata that `init` saved, or None. Raises: `Corruption`, `UnsupportedVersion`."""
        return self._load(PLAN_FILE)

    def save_plan(self, plan: ClusterMetadata) -> bool:
        """Durably saves the initial cluster metadata. Returns False if the disk is full.

        Raises: `PreconditionFailed` while the directory holds the quarantined files of an earlier node.
        """
        # A script that runs `init` at every start would turn the loss of a cluster into an empty one that looks healthy.
        if kept := quarantine.list_quarantined(self._disk, self._data.path):
            raise PreconditionFailed(
                f"{kept[0]} contains the data of an earlier cluster: save the data with `raftcache debug recover`, "
                "and then move the directory elsewhere"
            )
        return self._save(PLAN_FILE, plan.epoch, plan.encode())

    def _load(self, name: str) -> ClusterMetadata | None:
        """Returns the cluster metadata in the file `name`, or None if there is no such file. Raises: `Corruption`."""
        path = f"{self._data.path}/{name}"
        if not self._disk.exists(path):
            return None
        content = read_file(self._disk, path)
        metadata = decode_metadata(content, path)
        self.files.remember(path, content)
        return metadata

    def _save(self, name: str, epoch: int, document: bytes) -> bool:
        """Writes `document` to the file `name`. Returns False if the disk is full; other I/O errors end the process."""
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
        self._data.set_cluster(cluster)

    def require_level(self, level: int) -> None:
        self._data.require_level(level)

    def open_wal(self, cluster: ClusterId, *, fresh: bool) -> Wal:
        """Opens the log, and raises as `Wal.open` does. `fresh` first deletes any log and replica state."""
        if not fresh:
            wal = self._data.open_log(self._wal_config, fatal=self._fatal)
            # Delete what a crash left of removed replicas. If that fails, the next start tries again.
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
    """Returns whether this node may start over as an empty node.

    It may if the other nodes hold a majority of the catalog's voters, or if its saved metadata is unreadable. Otherwise
    the catalog needs this node for its quorum, and starting over would turn a transient disk fault into a permanent
    loss.
    """
    try:
        voters = read_metadata(disk, data.path).shards[CATALOG_SHARD].voters()
    except (Corruption, OSError, KeyError):
        return True
    return 2 * sum(voter.node != data.identity.node for voter in voters) > len(voters)


def had_access_control_before_quarantine(disk: Disk, home: str) -> bool:
    """Returns whether a node that is quarantined in `home` had access control on, or its files are unreadable."""
    try:
        return any(read_metadata(disk, path).auth.enabled for path in quarantine.list_quarantined(disk, home))
    except (Corruption, UnsupportedVersion, OSError):
        return True


def read_metadata(disk: Disk, home: str) -> ClusterMetadata:
    """Reads the metadata saved in `home`. Raises: `Corruption`, `UnsupportedVersion`, `FileNotFoundError`."""
    whole, patch = f"{home}/{METADATA_FILE}", f"{home}/{PATCH_FILE}"
    base = decode_metadata(read_file(disk, whole), whole)
    return _with_patch(base, read_file(disk, patch), patch) if disk.exists(patch) else base


def decode_metadata(content: bytes, path: str) -> ClusterMetadata:
    """Verifies and decodes the content of a metadata or plan file. Raises: `Corruption`, `UnsupportedVersion`."""
    with _translate_decode_errors(path):
        return ClusterMetadata.decode(*_verify_checksum(content))


def _with_patch(base: ClusterMetadata, content: bytes, path: str) -> ClusterMetadata:
    """Returns `base` with a patch file's `content` applied. A patch made for another epoch is ignored."""
    with _translate_decode_errors(path):
        document, epoch = _verify_checksum(content)
        base_epoch, _, patch = document.partition(b"\n")
        return apply_patch(base, patch, epoch) if int(base_epoch) == base.epoch else base


def _verify_checksum(content: bytes) -> tuple[bytes, int]:
    """Returns the document and the epoch in a file's `content`. Raises: `ValueError` for a wrong checksum."""
    head, _, document = content.partition(b"\n")
    # The error of `int` would quote a damaged line, which may hold hashes of passwords.
    found = re.fullmatch(rb"(\d{1,20}) ([0-9a-f]{8})", head)
    if found is None or int(found[2], 16) != _checksum(int(found[1]), document):
        raise ValueError("its checksum is wrong")
    return document, int(found[1])


@contextlib.contextmanager
def _translate_decode_errors(path: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Corruption(f"{path} is damaged ({error})", metadata={"file": path}) from error


def _checksum(epoch: int, document: bytes) -> int:
    return crc32c(b"%d\n" % epoch + document)
