"""The scrub of a checkpoint. Its records were verified when it was written, so comparing its digest is enough.

The files are opened by name and read past the page cache, as the next start would read them.
"""

from contextlib import closing

from raftcache.storage.fs.disk import Disk
from raftcache.storage.fs.small_files import RESOURCE_ERRNOS, differs
from raftcache.storage.state.checkpoint_file import HEADER_FILE, STATE_FILE, BlockDigest, CheckpointHeader


class CheckpointCheck:
    """One incremental pass that rereads the files of a checkpoint (a snapshot of the replica's state on disk) and
    compares them with its header, to find silent disk damage.

    Call `step`, from any thread, until `done` is true. `damage` then describes the problem, or is empty. No file stays
    open between steps.
    """

    def __init__(self, disk: Disk, directory: str, header: CheckpointHeader) -> None:
        self.header = header
        self.damage = ""
        self._disk = disk
        self._path, self._header_path = f"{directory}/{STATE_FILE}", f"{directory}/{HEADER_FILE}"
        self._found = BlockDigest()

    @property
    def done(self) -> bool:
        """Whether this check has read the snapshot's whole state file, or has found damage."""
        return bool(self.damage) or self._found.size >= self.header.state_bytes

    def step(self, bytes_max: int) -> int:
        """Reads and checks up to `bytes_max` more bytes of the checkpoint (a snapshot of the replica's state on disk),
        and returns how many it read.
        """
        header, found, before = self.header, self._found, self._found.size
        try:
            with closing(self._disk.open(self._path)) as file:
                if not before:
                    file.drop_cache()
                found.update(file.pread(bytes_max, before))
                # Drop these pages, or they would push the live states out of the page cache.
                file.drop_cache(found.size)
                if file.size() != header.state_bytes:
                    self.damage = f"{self._path} has {file.size()} bytes, and {header.state_bytes} were written"
                elif self.done and found.digest() != header.digest:
                    self.damage = f"{self._path} fails its digest"
                elif self.done and differs(self._disk, self._header_path, header.encode()):
                    self.damage = f"{self._header_path} is not what was written"
        except OSError as error:
            if error.errno not in RESOURCE_ERRNOS:
                self.damage = f"{self._path} cannot be read: {error.strerror}"
        return found.size - before
