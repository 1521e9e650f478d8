"""The binary layout of one operation: a head, the optional fields that its flags announce, a body, a key and a value.

    tag u8 | flags u8 | slot i16 | key bytes u32 | value bytes u32
    [stamp: session u64, sequence u64, first unacked u64, user u32]   flag STAMPED, commands only
    [namespace u32, ttl u64, lease u64]                               flag EXTENDED, if one of them is not 0
    [conditions: count u16, each kind u8 ...]                         flag CONDITIONED
    [requester: user u32, lease scope u8]                             in operations on leases and sessions
    body of the tag | key | value

Rules of this file:
- An operation encodes itself with a `FieldWriter` and is decoded from a `FieldReader`. Only this file knows the layout.
- Decoding is canonical: an operation first says which fields it may have (`FieldReader.allow`), and any other field is
  refused.
- Lengths are not checked slice by slice. A slice past the end comes out short, but the position still advances. The
  caller's single check of the final position then fails.

All integers are big-endian.
"""

from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

from raftcache.formats import MalformedBytes
from raftcache.ids import Slot, UserId
from raftcache.statemachine.model.requester import LeaseScope, Requester
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.tables.sessions import SessionStamp

HEAD = Struct(">BBhII")
STAMP = Struct(">QQQI")
_REQUESTER: Final = Struct(">IB")
_LEASE_SCOPES: Final = list(LeaseScope)
_EXTENSION: Final = Struct(">IQQ")
_head, _head_from, HEAD_BYTES = HEAD.pack, HEAD.unpack_from, HEAD.size

STAMPED: Final = 0x80
EXTENDED: Final = 0x40
CONDITIONED: Final = 0x20
"""The flag that announces a list of conditions. The bits below it mean something different for each operation."""

# These bits are not encoded. The reader sets them in `FieldReader.present` for fields that are not empty.
KEY: Final = 0x100
VALUE: Final = 0x200
TTL_MS: Final = 0x400
LEASE: Final = 0x800

_TTL_KIND_SHIFT: Final = 2
_TTL_KIND: Final = 0x07 << _TTL_KIND_SHIFT
"""The three flag bits that hold the `TtlKind`, in operations that have one."""
_TTL_KINDS: Final = list(TtlKind)
TTL: Final = TTL_MS | _TTL_KIND


def encode_stamp(stamp: SessionStamp) -> bytes:
    """Returns a write's session id, sequence numbers and user in the format `STAMP`. Raises: `struct.error`."""
    return STAMP.pack(stamp.session, stamp.sequence, stamp.first_unacked, stamp.user)


class FieldWriter:
    """Encodes operations for the log or for another node, by appending their bytes to the list `parts`.

    Each is labelled with the given slot and, if there is a `stamp`, with its client's session id and sequence number.
    """

    def __init__(self, parts: list[bytes], slot: Slot = SHARD_WIDE, stamp: SessionStamp | None = None) -> None:
        self.parts = parts
        self.tag = 0
        """The type tag of the operation that is written next."""
        self._slot = slot
        self._flags, self._stamp = 0, b""
        if stamp is not None:
            self._flags, self._stamp = STAMPED, encode_stamp(stamp)

    def write(
        self,
        key: bytes = b"",
        value: bytes = b"",
        *,
        flags: int = 0,
        body: Iterable[bytes] = (),
        conditions: bytes = b"",
        namespace: int = 0,
        ttl_ms: int = 0,
        ttl_kind: TtlKind = TtlKind.FIXED,
        lease: int = 0,
        requester: Requester | None = None,
    ) -> None:
        """Appends the binary form of one operation to `parts`.

        `flags` and `body` are specific to its type, and `conditions` are already encoded. A field that has its default
        value takes no bytes.

        Raises: `struct.error` if a number does not fit its field.
        """
        flags |= self._flags
        if ttl_kind is not TtlKind.FIXED:
            flags |= ttl_kind << _TTL_KIND_SHIFT
        prefix = self._stamp
        if namespace or ttl_ms or lease:
            flags |= EXTENDED
            prefix += _EXTENSION.pack(namespace, ttl_ms, lease)
        if conditions:
            flags |= CONDITIONED
            prefix += conditions
        if requester is not None:
            prefix += _REQUESTER.pack(requester.user, requester.scope)
        self.parts += (_head(self.tag, flags, self._slot, len(key), len(value)), prefix, *body, key, value)


class FieldReader:
    """A cursor that decodes the fields of one operation from bytes.

    The constructor reads the head. The caller must then read the conditions, the requester, the body, and the key and
    value, in this order.
    """

    stamp: SessionStamp | None = None
    namespace: int = 0
    ttl_ms: int = 0
    lease: int = 0

    def __init__(self, data: bytes, at: int) -> None:
        """Reads the head of the operation at offset `at` of `data`. Raises: `struct.error` if the data is too short."""
        self.data = data
        self.tag, found, self.slot, self._key_bytes, self._value_bytes = _head_from(data, at)
        at += HEAD_BYTES
        if found & STAMPED:
            self.stamp = SessionStamp(*STAMP.unpack_from(data, at))
            at += STAMP.size
        if found & EXTENDED:
            self.namespace, self.ttl_ms, self.lease = _EXTENSION.unpack_from(data, at)
            at += _EXTENSION.size
            if self.ttl_ms or self.lease:
                found |= (TTL_MS if self.ttl_ms else 0) | (LEASE if self.lease else 0)
            elif not self.namespace:
                raise MalformedBytes(f"operation before {at}: an extension without contents")
        if self._key_bytes:
            found |= KEY
        if self._value_bytes:
            found |= VALUE
        self.present: int = found
        """The bit flags of the fields that the encoded operation has."""
        self.at = at

    def allow(self, fields: int) -> None:
        """Raises `MalformedBytes` if the operation has a field that is not in the bit mask `fields`."""
        if self.present & ~fields:
            raise MalformedBytes(f"operation before {self.at}: tag {self.tag} has the fields {self.present:#x}")

    def ttl_kind(self) -> TtlKind:
        """Returns how the encoded operation's TTL is meant (fixed, sliding, absolute and so on), as its flags say.

        Raises: `MalformedBytes` if the kind is unknown.
        """
        number = (self.present & _TTL_KIND) >> _TTL_KIND_SHIFT
        if number >= len(_TTL_KINDS):
            raise MalformedBytes(f"operation before {self.at}: unknown kind of TTL {number}")
        return _TTL_KINDS[number]

    def requester(self) -> Requester:
        """Reads who has sent the operation, and advances past that. Raises: `MalformedBytes`, `struct.error`."""
        user, scope = self.unpack(_REQUESTER)
        if scope >= len(_LEASE_SCOPES):
            raise MalformedBytes(f"operation before {self.at}: unknown scope of leases {scope}")
        return Requester(UserId(user), _LEASE_SCOPES[scope])

    def unpack(self, form: Struct) -> tuple[Any, ...]:
        """Reads the next values in the format `form`, and advances past them."""
        found = form.unpack_from(self.data, self.at)
        self.at += form.size
        return found

    def take(self, size: int) -> bytes:
        """Reads the next `size` bytes, and advances past them."""
        self.at += size
        return self.data[self.at - size : self.at]

    def key_and_value(self) -> tuple[bytes, bytes]:
        """Reads the operation's key and value, which follow its body, and advances past them."""
        value_at = self.at + self._key_bytes
        end = value_at + self._value_bytes
        found = self.data[self.at : value_at], self.data[value_at:end]
        self.at = end
        return found
