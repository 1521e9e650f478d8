"""Boot ids: a random number for each start of a node, by which peers tell its data directory from a stale copy.

    boots.json      each boot id, and how far the WAL and the hard state were durable when that run ended

A node tells its peers its boot id, and ahead of its Raft messages how far its disk is. Each peer remembers the last
report, and repeats it when they connect again. A node that does not know that boot id, or whose run ended earlier on
its own disk, runs on a stale copy. It has forgotten votes or acknowledgements on which others may rely.

Rules of this file:
- A boot id is durable before any peer hears of it. The end of the previous run is durable before the WAL grows, or a
  copy could catch up.
- A directory that was found to be a copy is marked for ever. Otherwise it could join while the original is briefly
  down.
- A directory that has run in a realm stays in it. A staging copy has its own log and peers, and would overrule the
  original.

Caveat: a copy that is as far as its original is not detected. That is safe, because it has forgotten nothing.
"""

import secrets
from collections.abc import Callable
from itertools import islice
from operator import sub

import msgspec

from raftcache.errors import IdentityMismatch
from raftcache.storage.fs.disk import Disk
from raftcache.storage.fs.mirrored import read_mirrored, write_mirrored
from raftcache.storage.fs.small_files import SmallFiles

BOOT_IDS = "boots.json"
BOOT_IDS_VERSION = 1
BOOT_IDS_MAX = 50_000
"""The maximum number of boot ids in the history, about 2 MB. A node that crashes every second reaches it in half a day.
"""

DISOWNED_MAX = 1_000
"""The most boot ids that are remembered as belonging to copies of this data directory. A copy that stays in use may add
a boot id each time it restarts.
"""

DiskProgress = tuple[int, int, int]
"""A node's durable disk position: (boot id, WAL position, number of hard-state saves)."""


class BootHistoryFile(msgspec.Struct, kw_only=True):
    """The content of `boots.json`."""

    saves: int
    """How often the file was written. Of the file and its mirror, the one with the higher count is newer."""
    version: int = BOOT_IDS_VERSION
    stale_reason: str = ""
    """Why the directory is a stale copy on which no node may start, or empty if it is not known to be one."""
    last: int = 0
    """The boot id of the most recent run, or 0 if there was none."""
    ended: list[tuple[int, int, int]] = []
    """The boot id, final WAL position and final number of hard-state saves of each earlier run, oldest first."""
    realm: str = ""
    """The setting `node.realm` with which the directory last ran, or empty for none."""
    disowned: list[int] = []
    """The boot ids of copies of this directory, oldest first."""


def new_boot_id() -> int:
    """Returns a random nonzero boot id, which no copy of the data directory will draw again."""
    return secrets.randbits(62) + 1


class BootHistory:
    """The boot id and the final disk position of each run of a node on one data directory."""

    def __init__(self, disk: Disk, directory: str, draw: Callable[[], int] = new_boot_id, realm: str = "") -> None:
        """Loads the history. `draw` generates boot ids. `realm` is the setting `node.realm`, a name that keeps a
        staging copy of a cluster apart from the original.

        Raises: `IdentityMismatch` if the directory is a known stale copy or from another realm; `Corruption`;
        `OSError`.
        """
        self.boot_id = 0
        """The boot id of the current run, or 0 until `begin` is called."""
        self.files = SmallFiles(disk)
        """The small files of the whole data directory. They are created here because the boot history is read first."""
        self._directory = directory
        self._draw = draw
        self._realm = realm
        self._ended: dict[int, tuple[int, int]] = {}
        """The final WAL position and number of hard-state saves of each earlier run, by boot id and oldest first."""
        self._last = 0
        """The boot id of the latest run, whose final position is unknown until the next start recovers the WAL."""
        self.disowned: dict[int, None] = {}
        """The boot ids with which copies of this directory have run, oldest first. An unknown boot id in a peer's
        report normally proves this directory stale; these do not.
        """
        intact, self.damaged = read_mirrored(disk, f"{directory}/{BOOT_IDS}", BootHistoryFile)
        saved = _newest(intact)
        self._saves = saved.saves
        if saved.stale_reason:
            raise IdentityMismatch(saved.stale_reason, metadata={"directory": directory})
        if saved.realm not in ("", realm):
            raise IdentityMismatch(
                f"{directory} has run in the realm {saved.realm!r}, and cannot start outside it: set "
                "node.realm to that name, or start a new member on an empty directory (see `raftcache help corruption`)",
                metadata={"directory": directory},
            )
        self._ended = {boot_id: (log, votes) for boot_id, log, votes in saved.ended}
        self._last = saved.last
        self.disowned = dict.fromkeys(saved.disowned)

    def begin(self, log: int, votes: int) -> None:
        """Draws and durably stores this run's boot id. It also records that the previous run ended at the WAL position
        `log`, after `votes` hard-state saves.

        Raises: `OSError`.
        """
        if self._last:
            self._ended[self._last] = (log, votes)
        while len(self._ended) > BOOT_IDS_MAX:
            # Drop the shortest run of the older half. That is one of a crash loop, not the run before it, which peers
            # remember.
            ends = [saves for _, saves in self._ended.values()]
            lengths = dict(zip(self._ended, map(sub, ends, [0, *ends]), strict=True))
            del self._ended[min(islice(lengths, BOOT_IDS_MAX // 2), key=lengths.__getitem__)]
        self.boot_id = self._last = self._draw()
        self._save()

    def has_reached(self, seen: DiskProgress) -> bool:
        """Returns whether this directory has reached what a peer has `seen` of it. If not, it is a stale copy."""
        boot_id, log, votes = seen
        if boot_id == self.boot_id:
            return True
        end = self._ended.get(boot_id)
        return end is not None and log <= end[0] and votes <= end[1]

    def disown(self, boot_id: int) -> None:
        """Durably records that `boot_id` belongs to a copy of this directory. Raises: `OSError`."""
        self.disowned[boot_id] = None
        while len(self.disowned) > DISOWNED_MAX:
            del self.disowned[next(iter(self.disowned))]
        self._save()

    def mark_stale(self, reason: str) -> None:
        """Durably marks the directory as a stale copy, so that the node may never start on it. Raises: `OSError`."""
        self._save(stale_reason=reason)

    def _save(self, stale_reason: str = "") -> None:
        """Durably writes `boots.json` and its mirror. Raises: `OSError`."""
        self._saves += 1
        saved = BootHistoryFile(
            saves=self._saves,
            stale_reason=stale_reason,
            last=self._last,
            ended=[(boot_id, *end) for boot_id, end in self._ended.items()],
            realm=self._realm,
            disowned=list(self.disowned),
        )
        write_mirrored(self.files, f"{self._directory}/{BOOT_IDS}", saved)


def read_boot_history(disk: Disk, directory: str) -> BootHistoryFile:
    """Returns the boot history, which is empty if the node never ran. Raises: `Corruption`, `OSError`."""
    return _newest(read_mirrored(disk, f"{directory}/{BOOT_IDS}", BootHistoryFile)[0])


def _newest(intact: list[BootHistoryFile]) -> BootHistoryFile:
    """Returns the most recently saved of the `intact` copies of `boots.json`, or an empty history if there is none."""
    return max(intact, key=lambda saved: saved.saves, default=BootHistoryFile(saves=0))
