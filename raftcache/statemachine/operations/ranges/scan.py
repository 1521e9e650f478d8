"""`Scan`: read a page of a range of keys."""

from collections.abc import Sequence
from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest, KeyTooLong
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Slot
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, SYSTEM_NAMESPACE
from raftcache.statemachine.model.limits import check_namespace, limit_metadata
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, KeyAccess, ReadOperation


@dataclass(slots=True)
class Scan(ReadOperation):
    """An operation that reads one page of the keys in `[lo, hi)`, ascending: at most `limit` entries and `bytes_max`
    bytes. Long keys with the same beginning come in no useful order (`model/long_keys.py`).

    Result: a `ScanResult`, whose `more` and `next_key` lead to the next page.
    """

    lo: bytes
    hi: bytes | None = None
    limit: int = 1000
    bytes_max: int = 1 << 20
    keys_only: bool = False
    count_only: bool = False
    namespace: U32 = DEFAULT_NAMESPACE
    start: bytes = b""
    """The stored key at which the page begins, from the `next_key` of the previous page. It is empty at first."""

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        # One byte more than a key may have: `key + b"\0"` is how to start after a key.
        longest = limits.key_bytes_max + 1
        for name, bound in (("lo", self.lo), ("hi", self.hi or b"")):
            if len(bound) > longest:
                raise KeyTooLong(
                    f"`{name}` of the scan has {len(bound)} bytes; the server allows keys of {limits.key_bytes_max}",
                    metadata=limit_metadata("key_bytes_max", limits.key_bytes_max, len(bound)),
                )
        if len(self.start) > FOLDED_KEY_BYTES:
            raise InvalidRequest(f"no scan continues at a key of {len(self.start)} bytes: start again without a token")
        if not 1 <= self.limit <= limits.scan_entries_max:
            raise InvalidRequest(
                f"the scan's limit is {self.limit}; the server allows 1 to {limits.scan_entries_max}: "
                f"ask for less and go on at `next_key`",
                metadata=limit_metadata("scan_entries_max", limits.scan_entries_max, self.limit),
            )
        if not 1 <= self.bytes_max <= limits.scan_bytes_max:
            raise InvalidRequest(
                f"the scan's bytes_max is {self.bytes_max}; the server allows 1 to "
                f"{limits.scan_bytes_max}: ask for less and go on at `next_key`",
                metadata=limit_metadata("scan_bytes_max", limits.scan_bytes_max, self.bytes_max),
            )
        check_namespace(self.namespace, internal=internal)
        return SHARD_WIDE

    def accesses(self) -> Sequence[KeyAccess]:
        return (KeyAccess(self.lo, self.hi, reads=True, writes=False, namespace=self.namespace),)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES + len(self.lo) + len(self.hi or b"") + len(self.start)

    def reply_bytes_max(self, value_bytes_max: int) -> int:
        return self.bytes_max


def read_barrier() -> Scan:
    """Returns a read of no keys, for its revision and log index. It works whichever namespaces exist."""
    return Scan(b"", b"\0", limit=1, bytes_max=1, namespace=SYSTEM_NAMESPACE)
