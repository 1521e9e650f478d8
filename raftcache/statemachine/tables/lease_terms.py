"""The value of a lease's record. Backups hold such records in older formats, and a restore skips them unread."""

from typing import Final

from raftcache.errors import Corruption
from raftcache.formats.struct_format import U32, U64, Packed, Unsigned32, VersionedFormat
from raftcache.model.ids import UserId


class LeaseTerms(Packed):
    """The parameters that a lease was granted with: its TTL, its owner, and the key or lock that it was granted for."""

    ttl_ms: U64
    owner: Unsigned32[UserId]
    """The user to whom the lease belongs, or `NO_USER` if it was granted to an anonymous client."""
    namespace: U32
    """The id of the namespace for which the lease was granted. Keys of other namespaces may be attached to it too."""
    key: bytes
    """The key that determines the lease's slot, or the name of the lock that the lease claims."""
    is_claim: bool = False
    """Whether the lease holds or waits for a lock."""
    value: bytes = b""
    """The value that observers of the lock see while this lease holds it."""
    namespaces_epoch: U64 = 0
    """The epoch of the shard's list of namespaces at the grant."""


LEASE_TERMS: Final = VersionedFormat("the record of a lease", LeaseTerms, Corruption, version=1)
