"""What a backup says about itself: `manifest.json`, with a format version and a checksum of its own."""

import json
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from typing import Any

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.tables.namespaces import Namespace
from raftcache.storage.backup.stream import BackupShardHeader

FORMAT = 1
"""Of the manifest and the streams."""


@dataclass(slots=True, frozen=True)
class BackupPart:
    """One file: whole blocks of a shard's stream."""

    file: str
    sha256: str
    stored_bytes: int
    plain_bytes: int
    records: int


@dataclass(slots=True, frozen=True)
class BackupSource:
    """The copy from which a shard is saved. Only the same one can be resumed."""

    node: int
    copy: int
    taken_ms: int = field(compare=False)
    """The time of day of its state, by the clock of whoever saves."""


@dataclass(slots=True, frozen=True)
class SavedShard:
    """As much of a shard as is stored."""

    head: BackupShardHeader
    source: BackupSource
    parts: list[BackupPart]
    complete: bool


@dataclass(slots=True, kw_only=True)
class BackupManifest:
    """See the module. Times are times of day."""

    id: int
    """Random. Nodes know the backup by it."""
    cluster: int
    settings: dict[str, str]
    """Those of `raftcache cluster set`."""
    started_ms: int
    complete: bool = False
    shards: dict[int, SavedShard] = field(default_factory=dict)

    @property
    def parts(self) -> list[BackupPart]:
        """Of all shards."""
        return [part for shard in self.shards.values() for part in shard.parts]

    @property
    def records(self) -> int:
        """Keys, and the records of leases, locks and fences."""
        return sum(part.records for part in self.parts)

    @property
    def window_ms(self) -> int:
        """Each shard is as it was at some moment within this time after the start."""
        return max([0, *[shard.source.taken_ms - self.started_ms for shard in self.shards.values()]])

    @property
    def missing_slots(self) -> int:
        """How many slots belong to none of its shards."""
        return SLOT_COUNT - sum(hi - lo for shard in self.shards.values() for lo, hi in shard.head.ranges)

    @property
    def namespaces(self) -> list[Namespace]:
        """The newest list that any shard knows. Keys of other namespaces were dropped."""
        heads = [shard.head for shard in self.shards.values()]
        return max(heads, key=lambda head: head.namespaces_epoch).namespaces if heads else []

    def encode(self) -> bytes:
        fields = asdict(self) | {"format": FORMAT}
        return json.dumps(fields | {"sha256": _digest(fields)}, indent=1).encode()

    @staticmethod
    def decode(data: bytes, *, path: str) -> "BackupManifest":
        """Raises: `Corruption`, `UnsupportedVersion`."""
        try:
            fields = json.loads(data)
            intact = fields.pop("sha256") == _digest(fields)
        except (ValueError, LookupError, TypeError, AttributeError):
            intact = False
        if not intact:
            raise Corruption(f"{path} fails its checksum")
        if (found := fields.pop("format")) > FORMAT:
            raise UnsupportedVersion(f"{path} has format {found}, and this release reads up to {FORMAT}: upgrade it")
        shards = {int(number): _decode_shard(each) for number, each in fields.pop("shards").items()}
        return BackupManifest(shards=shards, **fields)


def _decode_shard(fields: dict[str, Any]) -> SavedShard:
    parts = [BackupPart(**part) for part in fields["parts"]]
    return SavedShard(
        BackupShardHeader.decode(fields["head"]), BackupSource(**fields["source"]), parts, fields["complete"]
    )


def _digest(fields: dict[str, Any]) -> str:
    return sha256(json.dumps(fields).encode()).hexdigest()
