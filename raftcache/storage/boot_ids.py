"""The lives of a data directory: a random number for each start. By them other nodes tell the directory from a copy of it.

    lives.json      of every life its number, and how far its log and its votes were durable when it ended

A node tells its peers in which life it is, and ahead of its Raft messages how far its disk is. Each peer remembers the last it
heard, and says so when they meet again. Whoever finds that he has not lived that life, or that it ended earlier on his disk,
runs on a copy: what happened since, he forgot, and others may rely on it.

Rules of this file:
- a life is durable before anybody hears of it, and its predecessor's end before the log goes on: a copy could catch up;
- a directory that was found to be a copy says so for ever, or it would come in when its original is away for a moment;
- what ran in a realm stays there: a copy that was staging has a log and acquaintances of its own, and would overrule the original.

Caveats: a copy that is as far as its original passes, and may: it has forgotten nothing.
"""

import secrets
from collections.abc import Callable
from itertools import islice
from operator import sub

from raftcache.errors import IdentityMismatch
from raftcache.storage.fs.disk import Disk
from raftcache.storage.fs.mirrored import Facts, read_mirrored, write_mirrored
from raftcache.storage.fs.small_files import SmallFiles

BOOT_IDS = "lives.json"
BOOT_IDS_VERSION = 1
BOOT_IDS_MAX = 50_000
"""About 2 MB. A crash loop of a second needs a day for them: a disk that is full over a weekend, or a port that is taken."""

DISOWNED_MAX = 1_000
"""Of a copy that somebody let run in production, each restart may bring one."""

DiskProgress = tuple[int, int, int]
"""A life as others know it: its number, how far the log was durable, how many saves of the votes were."""


def new_boot_id() -> int:
    """A number that no copy will draw again."""
    return secrets.randbits(62) + 1


class BootHistory:
    """See the module."""

    def __init__(self, disk: Disk, directory: str, draw: Callable[[], int] = new_boot_id, realm: str = "") -> None:
        """Raises: `IdentityMismatch` where the directory is known to be a copy, or from another realm, `Corruption`, OSError."""
        self.boot_id = 0
        """Of the present life; 0 until it begins."""
        self.files = SmallFiles(disk)
        """Of the whole data directory, in which the lives are read first."""
        self._directory = directory
        self._draw = draw
        self._realm = realm
        self._ended: dict[int, tuple[int, int]] = {}
        """In order, and where each life ended: (log, votes)."""
        self._last = 0
        """The life that ran last, whose end is still to be found."""
        self.disowned: dict[int, None] = {}
        """Lives of copies of this directory, in order: whoever met one of them proves nothing against this one."""
        intact, self.damaged = read_mirrored(disk, f"{directory}/{BOOT_IDS}")
        self._saves: int = max((facts["saves"] for facts in intact), default=0)
        facts = _newest(intact)
        if not facts:
            return
        if facts["copy"]:
            raise IdentityMismatch(facts["copy"], metadata={"directory": directory})
        if facts["realm"] not in ("", realm):
            raise IdentityMismatch(
                f"{directory} has run in the realm {facts['realm']!r}, and its data is not that of other realms any more: set "
                "node.realm to that, or start a new member on an empty directory (docs/operating/data-directories.md)",
                metadata={"directory": directory},
            )
        self._ended = {number: (log, votes) for number, log, votes in facts["ended"]}
        self._last = facts["last"]
        self.disowned = dict.fromkeys(facts["disowned"])

    def begin(self, log: int, votes: int) -> None:
        """A new life, durable on return. The last one ended at `log` and `votes`, as recovery found them. Raises: OSError."""
        if self._last:
            self._ended[self._last] = (log, votes)
        while len(self._ended) > BOOT_IDS_MAX:
            # Of the older half the shortest: one of a crash loop, and not the life before it, which all others remember.
            ends = [saves for _, saves in self._ended.values()]
            lengths = dict(zip(self._ended, map(sub, ends, [0, *ends]), strict=True))
            del self._ended[min(islice(lengths, BOOT_IDS_MAX // 2), key=lengths.__getitem__)]
        self.boot_id = self._last = self._draw()
        self._save()

    def has_reached(self, met: DiskProgress) -> bool:
        """Whether this directory has been where a peer met it."""
        number, log, votes = met
        if number == self.boot_id:
            return True
        end = self._ended.get(number)
        return end is not None and log <= end[0] and votes <= end[1]

    def disown(self, boot_id: int) -> None:
        """A copy lived this life, and not the node. Raises: OSError."""
        self.disowned[boot_id] = None
        while len(self.disowned) > DISOWNED_MAX:
            del self.disowned[next(iter(self.disowned))]
        self._save()

    def mark_stale(self, reason: str) -> None:
        """The directory has forgotten promises: no process runs under its identity any more. Raises: OSError."""
        self._save(copy=reason)

    def _save(self, copy: str = "") -> None:
        ended = [(number, *end) for number, end in self._ended.items()]
        self._saves += 1
        facts = {
            "saves": self._saves,
            "version": BOOT_IDS_VERSION,
            "copy": copy,
            "last": self._last,
            "ended": ended,
            "realm": self._realm,
            "disowned": list(self.disowned),
        }
        write_mirrored(self.files, f"{self._directory}/{BOOT_IDS}", facts)


def read_boot_history(disk: Disk, directory: str) -> Facts:
    """What `BootHistory` saved last; empty if nothing. Only reads. Raises: `Corruption`, OSError."""
    return _newest(read_mirrored(disk, f"{directory}/{BOOT_IDS}")[0])


def _newest(intact: list[Facts]) -> Facts:
    return max(intact, key=lambda facts: facts["saves"], default={})
