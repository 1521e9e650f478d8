"""The first exchange on every connection: who are you, and are you who I think? Sans-IO.

    dialer   -> HELLO        versions, purpose, cluster, node, incarnation, node that is expected, own address
    acceptor -> HELLO_REPLY  version, cluster, node, incarnation, own address       or
             -> REFUSE       why, in a code and in words
    dialer   -> DURABLE      it found nothing wrong with the answer, and its disk is so far

An address is only a hint: after a restart of a whole rack another node may have it. So before any Raft message passes, both sides
compare what they know: the cluster, the node that was expected, and whether one of them runs on an old copy of its data directory,
which lacks votes and acknowledgements that the original gave. For that, each names the last *life* (start) of the other that it has
met, and how far the other's disk was then. A node that has no such life in its directory is a copy, or the other one is
(`storage.lives`).

Rules of this file:
- pure functions of two identities; the connection only carries out what is decided here;
- the layout of HELLO begins with the range of versions, so that two releases that share none still understand *that*;
- a JSON object follows the identity. New facts are new keys there, and readers ignore keys they do not know;
- a node without a cluster id is not initialised. It may speak, and be spoken to, in bootstrap requests only.

Caveats: nobody's identity is secret. Against an attacker only mutual TLS helps (`tls.py`).
"""

import json
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

from raftcache.errors import IdentityMismatch, Overloaded, ProtocolError, RaftCacheError, UnsupportedVersion
from raftcache.feature_level import BASE
from raftcache.ids import ClusterId, NodeId

PROTOCOL_VERSION_MIN = 3
PROTOCOL_VERSION_MAX = 3
"""The range of versions of the peer protocol that this release speaks. Nodes whose ranges do not overlap refuse each other."""

NO_CLUSTER = ClusterId(0)
ANY_NODE = NodeId(0)
"""In `Hello.target`: whoever answers. Only for asking a bare address who it is."""

HOST_BYTES_MAX = 255
"""RFC 1035 §2.3.4: a domain name is at most 255 octets."""
EXPLANATION_BYTES_MAX = 1024

Address = tuple[str, int]


BootPosition = tuple[int, int, int]
"""A life of a data directory: its number, how far its log was durable, how many saves of its votes were."""
NEVER_SEEN: BootPosition = (0, 0, 0)
"""The value for a peer that this node has never met."""


class ConnectionPurpose(IntEnum):
    """What a connection is for. The values are part of the wire format."""

    LINK = 0
    """The one connection of this direction: Raft messages and requests. A newer one replaces it."""
    SNAPSHOT = 1
    """One snapshot, then the end."""
    ONE_SHOT = 2
    """One request to an address, whoever lives there, then the end."""


class HelloRefusalReason(IntEnum):
    """Why an acceptor refuses. The values are part of the wire format."""

    VERSION = 1
    CLUSTER = 2
    TARGET = 3
    """The address belongs to another node than the one that was expected."""
    INCARNATION = 4
    SELF = 5
    BUSY = 6
    STALE_COPY = 7
    """One of the two runs on a copy of a data directory."""
    DUPLICATE_NODE = 8
    """The same node is heard in another life at this moment."""


@dataclass(slots=True, frozen=True)
class PeerIdentity:
    """Who a node is, and where it wants to be dialed."""

    cluster: ClusterId
    """`NO_CLUSTER` until the cluster is initialised."""
    node: NodeId
    incarnation: int
    """Grows each time the data directory begins another life."""
    address: Address
    frame_bytes_max: int
    """The largest payload that it accepts."""
    feature_level: int = BASE
    """The newest that its release knows."""
    boot_position: BootPosition = NEVER_SEEN
    """Its present life, and how far its disk is."""


@dataclass(slots=True, frozen=True)
class Hello:
    """The dialer's introduction."""

    identity: PeerIdentity
    target: NodeId
    purpose: ConnectionPurpose
    last_seen: BootPosition = NEVER_SEEN
    """When the dialer met the target last."""
    version_min: int = PROTOCOL_VERSION_MIN
    version_max: int = PROTOCOL_VERSION_MAX


@dataclass(slots=True, frozen=True)
class HelloReply:
    """The acceptor's consent."""

    identity: PeerIdentity
    version: int
    last_seen: BootPosition = NEVER_SEEN
    """When the acceptor met the dialer last."""


@dataclass(slots=True, frozen=True)
class HelloRefusal:
    """The acceptor's refusal, in words for the dialer's log."""

    reason: HelloRefusalReason
    explanation: str
    last_seen: BootPosition = NEVER_SEEN
    """When the acceptor met the dialer last, where that matters: the dialer knows then what it is."""

    def as_error(self) -> RaftCacheError:
        match self.reason:
            case HelloRefusalReason.VERSION:
                return UnsupportedVersion(self.explanation)
            case HelloRefusalReason.BUSY:
                return Overloaded(self.explanation)
            case _:
                return IdentityMismatch(self.explanation, metadata={"refused": self.reason.name})


# --- The decisions ------------------------------------------------------------------------------------------------


def check_hello(
    hello: Hello,
    mine: PeerIdentity,
    newest_incarnation: int,
    *,
    met: BootPosition = NEVER_SEEN,
    lived: Callable[[BootPosition], bool] = lambda met: True,
    level: int = BASE,
) -> HelloReply | HelloRefusal:
    """The acceptor's answer. `newest_incarnation` and `last_seen`: how that node was seen last; `lived`: whether this node was there;
    `level`: the cluster's feature level."""
    theirs = hello.identity
    version = min(hello.version_max, PROTOCOL_VERSION_MAX)
    if version < max(hello.version_min, PROTOCOL_VERSION_MIN):
        return HelloRefusal(
            HelloRefusalReason.VERSION,
            f"node {mine.node} speaks the peer protocol {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}, "
            f"node {theirs.node} speaks {hello.version_min} to {hello.version_max}: upgrade the older one by single steps",
        )
    if hello.target not in (ANY_NODE, mine.node):
        # This comes before the check for a copy: a successor dials the node that had its address, and reaches itself.
        return HelloRefusal(
            HelloRefusalReason.TARGET, f"this address belongs to node {mine.node}, not to node {hello.target}"
        )
    if theirs.node == mine.node and hello.purpose is not ConnectionPurpose.ONE_SHOT:
        # An errand goes to whoever lives at an address, and that may be oneself: `init` asks every first member.
        return HelloRefusal(
            HelloRefusalReason.SELF,
            f"node {mine.node} was dialed by its own id: either the address is its own, or a data directory was copied",
        )
    if theirs.cluster != mine.cluster and NO_CLUSTER not in (theirs.cluster, mine.cluster):
        return HelloRefusal(
            HelloRefusalReason.CLUSTER,
            f"node {mine.node} belongs to cluster {mine.cluster}, node {theirs.node} to cluster {theirs.cluster}",
        )
    if theirs.incarnation < newest_incarnation:
        return HelloRefusal(
            HelloRefusalReason.INCARNATION,
            f"node {theirs.node} is in its life {theirs.incarnation}, and was seen in its life {newest_incarnation}: "
            "its data directory was restored from a copy; remove the node and add it as a new one",
            met,
        )
    if theirs.feature_level < level and same_cluster(mine, theirs):
        return HelloRefusal(HelloRefusalReason.VERSION, _release_too_old_message(theirs, level))
    if hello.last_seen != NEVER_SEEN and not lived(hello.last_seen):
        # Which of the two, only somebody else could tell: this node learns it when it dials.
        return HelloRefusal(
            HelloRefusalReason.STALE_COPY,
            f"node {theirs.node} has met node {mine.node} in a life that is not in its data directory here: one of the two "
            "nodes runs on an old copy of its directory",
            met,
        )
    return HelloReply(mine, version, met)


def check_hello_reply(
    reply: HelloReply, mine: PeerIdentity, expected: NodeId, newest_incarnation: int, *, level: int = BASE
) -> RaftCacheError | None:
    """The dialer's check of the answer: it does not trust the acceptor to have checked. None: all is well."""
    theirs = reply.identity
    if not PROTOCOL_VERSION_MIN <= reply.version <= PROTOCOL_VERSION_MAX:
        return UnsupportedVersion(f"node {theirs.node} chose the peer protocol {reply.version}, which was not offered")
    if expected not in (ANY_NODE, theirs.node):
        return IdentityMismatch(f"node {theirs.node} answered where node {expected} was expected")
    if theirs.cluster != mine.cluster and NO_CLUSTER not in (theirs.cluster, mine.cluster):
        return IdentityMismatch(
            f"node {theirs.node} belongs to cluster {theirs.cluster}, this node to cluster {mine.cluster}"
        )
    if theirs.incarnation < newest_incarnation:
        return IdentityMismatch(
            f"node {theirs.node} answered in its life {theirs.incarnation}, and was seen in its life {newest_incarnation}: "
            "its data directory was restored from a copy; remove the node and add it as a new one"
        )
    if theirs.feature_level < level and same_cluster(mine, theirs):
        return UnsupportedVersion(_release_too_old_message(theirs, level))
    return None


def _release_too_old_message(theirs: PeerIdentity, level: int) -> str:
    return (
        f"the cluster has feature level {level}, and the release of node {theirs.node} knows up to {theirs.feature_level}: "
        "start the newer release on that node again"
    )


def stale_copy_message(node: NodeId, by: NodeId) -> str:
    """What an operator reads on a node that runs on a copy of its directory."""
    return (
        f"this data directory is an old copy of node {node}'s: node {by} has met the node later than the copy was made, and what "
        "it promised since is not here. It must not vote or store under that name. Start it again: it "
        "sets its data aside and becomes a new node (docs/operating/node-lost.md). "
        f"If it is node {by} that was started on a copy, or if more than one "
        "node ends like this: delete nothing, stop that copy, and read docs/operating/data-directories.md"
    )


def same_cluster(mine: PeerIdentity, theirs: PeerIdentity) -> bool:
    """Whether both are initialised, in one cluster; otherwise only bootstrap requests pass."""
    return mine.cluster == theirs.cluster != NO_CLUSTER


# --- Bytes --------------------------------------------------------------------------------------------------------

_VERSIONS = struct.Struct("<HH")
_IDENTITY = struct.Struct("<QQQIHB")
"""cluster, node, incarnation, largest payload, port, length of the host."""
_TARGET = struct.Struct("<QB")
"""expected node, purpose."""


def encode_hello(hello: Hello) -> bytes:
    head = _VERSIONS.pack(hello.version_min, hello.version_max) + _TARGET.pack(hello.target, hello.purpose)
    return head + _encode_identity(hello.identity, hello.last_seen)


def decode_hello(payload: bytes) -> Hello:
    """Raises: `ProtocolError`, or `UnsupportedVersion` where the dialer speaks no version of ours."""
    try:
        version_min, version_max = _VERSIONS.unpack_from(payload)
        if version_min > PROTOCOL_VERSION_MAX or version_max < PROTOCOL_VERSION_MIN:
            raise UnsupportedVersion(
                f"a peer speaks the protocol {version_min} to {version_max}; this release speaks "
                f"{PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}: upgrade the node with the older one"
            )
        target, number = _TARGET.unpack_from(payload, _VERSIONS.size)
        identity, met = _decode_identity(payload, _VERSIONS.size + _TARGET.size)
        purpose = ConnectionPurpose(number)
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise ProtocolError(f"a peer's introduction is malformed: {error}") from None
    return Hello(identity, NodeId(target), purpose, met, version_min, version_max)


def encode_hello_reply(reply: HelloReply) -> bytes:
    return _VERSIONS.pack(reply.version, 0) + _encode_identity(reply.identity, reply.last_seen)


def decode_hello_reply(payload: bytes) -> HelloReply:
    """Raises: `ProtocolError`."""
    try:
        version, _ = _VERSIONS.unpack_from(payload)
        identity, met = _decode_identity(payload, _VERSIONS.size)
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise ProtocolError(f"a peer's answer to the introduction is malformed: {error}") from None
    return HelloReply(identity, version, met)


def encode_refusal(refusal: HelloRefusal) -> bytes:
    met = b"\0" + json.dumps(refusal.last_seen).encode() if refusal.last_seen != NEVER_SEEN else b""
    return bytes([refusal.reason]) + refusal.explanation.encode()[:EXPLANATION_BYTES_MAX] + met


def decode_refusal(payload: bytes) -> HelloRefusal:
    """Raises: `ProtocolError`."""
    try:
        why = HelloRefusalReason(payload[0])
        explanation, _, met = payload[1:].partition(b"\0")
        return HelloRefusal(
            why,
            explanation.decode(errors="replace"),
            _boot_position({"met": json.loads(met)}, "met") if met else NEVER_SEEN,
        )
    except (IndexError, ValueError, TypeError):
        raise ProtocolError("a peer refused for no reason that is known here") from None


def _encode_identity(identity: PeerIdentity, met: BootPosition) -> bytes:
    host, port = identity.address
    name = host.encode()
    assert len(name) <= HOST_BYTES_MAX, f"a host name of {len(name)} bytes; the configuration allows {HOST_BYTES_MAX}"
    numbers = (identity.cluster, identity.node, identity.incarnation, identity.frame_bytes_max, port, len(name))
    facts = {"feature_level": identity.feature_level, "life": identity.boot_position, "met": met}
    return _IDENTITY.pack(*numbers) + name + json.dumps(facts).encode()


def _decode_identity(payload: bytes, start: int) -> tuple[PeerIdentity, BootPosition]:
    cluster, node, incarnation, frame_bytes_max, port, size = _IDENTITY.unpack_from(payload, start)
    start += _IDENTITY.size
    end = start + size
    if end > len(payload):
        raise ValueError(f"a host name ends at byte {end} of {len(payload)}")
    if node == ANY_NODE:
        raise ValueError("a node has the id 0")
    host = payload[start:end].decode()
    identity = PeerIdentity(ClusterId(cluster), NodeId(node), incarnation, (host, port), frame_bytes_max)
    facts: dict[str, Any] = json.loads(payload[end:])
    level = int(facts["feature_level"])
    return replace(identity, feature_level=level, boot_position=_boot_position(facts, "life")), _boot_position(
        facts, "met"
    )


def _boot_position(facts: dict[str, Any], key: str) -> BootPosition:
    number, log, votes = facts[key]
    return int(number), int(log), int(votes)


DURABLE = struct.Struct("<QQ")
"""How far log and votes are durable: the payload of a DURABLE frame."""
