"""The peer handshake: which identities and versions are accepted, and the reason for each refusal."""

from dataclasses import asdict, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack

from raftcache.errors import IdentityMismatch, Overloaded, ProtocolError, UnsupportedVersion, WrongNode
from raftcache.formats.feature_level import BASE
from raftcache.model.ids import ClusterId, NodeId
from raftcache.transport.handshake import (
    ANY_NODE,
    HELLO_REPLY,
    NO_CLUSTER,
    PROTOCOL_VERSION_MAX,
    ConnectionPurpose,
    Hello,
    HelloRefusal,
    HelloRefusalReason,
    HelloReply,
    PeerIdentity,
    check_hello,
    check_hello_reply,
    decode_hello,
    decode_refusal,
    encode_hello,
    encode_refusal,
    same_cluster,
)
from tests.framework.properties import CHARACTERS

MINE = PeerIdentity(ClusterId(70), NodeId(1), 5, ("127.0.0.1", 7401), 8 << 20, BASE)
THEIRS = PeerIdentity(ClusterId(70), NodeId(2), 3, ("127.0.0.1", 7411), 8 << 20, BASE)
HELLO = Hello(THEIRS, NodeId(1), ConnectionPurpose.LINK)

identities = st.builds(
    PeerIdentity,
    cluster=st.integers(0, 2**63 - 1).map(ClusterId),
    node=st.integers(1, 2**63 - 1).map(NodeId),
    incarnation=st.integers(0, 2**63 - 1),
    address=st.tuples(st.text(CHARACTERS, max_size=60), st.integers(0, 65535)),
    frame_bytes_max=st.integers(0, 2**32 - 1),
)


def test_right_node_of_the_right_cluster_is_welcome() -> None:
    """A HELLO from the right node and cluster is accepted, and the reply carries the acceptor's identity."""
    assert check_hello(HELLO, MINE, newest_incarnation=3) == HelloReply(MINE, PROTOCOL_VERSION_MAX)
    assert check_hello_reply(HelloReply(THEIRS, PROTOCOL_VERSION_MAX), MINE, NodeId(2), newest_incarnation=3) is None


@pytest.mark.parametrize(
    ("hello", "why", "words"),
    [
        (
            replace(HELLO, identity=replace(THEIRS, cluster=ClusterId(71))),
            HelloRefusalReason.CLUSTER,
            "belongs to cluster 70",
        ),
        (replace(HELLO, target=NodeId(9)), HelloRefusalReason.TARGET, "belongs to node 1, not to node 9"),
        (
            replace(HELLO, identity=replace(THEIRS, incarnation=2)),
            HelloRefusalReason.INCARNATION,
            "restored from a copy",
        ),
        (
            replace(HELLO, identity=replace(THEIRS, node=NodeId(1))),
            HelloRefusalReason.SELF,
            "dialed by a node with its own id",
        ),
        (
            replace(HELLO, version_min=98, version_max=99),
            HelloRefusalReason.VERSION,
            "speaks 98 to 99: upgrade the older one",
        ),
        (replace(HELLO, version_min=0, version_max=0), HelloRefusalReason.VERSION, "speaks 0 to 0"),
    ],
    ids=["cluster", "target", "incarnation", "self", "newer version", "older version"],
)
def test_wrong_dialer_is_refused_with_the_reason(hello: Hello, why: HelloRefusalReason, words: str) -> None:
    """Each mismatch has its code, and words that an operator can act on."""
    verdict = check_hello(hello, MINE, newest_incarnation=3)
    assert isinstance(verdict, HelloRefusal)
    assert verdict.reason is why
    assert words in verdict.explanation


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (HelloReply(replace(THEIRS, cluster=ClusterId(71)), PROTOCOL_VERSION_MAX), IdentityMismatch),
        (HelloReply(replace(THEIRS, node=NodeId(9)), PROTOCOL_VERSION_MAX), IdentityMismatch),
        (HelloReply(replace(THEIRS, incarnation=2), PROTOCOL_VERSION_MAX), IdentityMismatch),
        (HelloReply(THEIRS, 99), UnsupportedVersion),
        (HelloReply(THEIRS, 0), UnsupportedVersion),
    ],
    ids=["cluster", "node", "incarnation", "newer version", "older version"],
)
def test_wrong_acceptor_is_left(reply: HelloReply, error: type) -> None:
    """The dialer checks the acceptor's identity too, and refuses a wrong one."""
    assert type(check_hello_reply(reply, MINE, NodeId(2), newest_incarnation=3)) is error


def test_newer_incarnation_of_a_node_is_welcome() -> None:
    """A HELLO with a newer incarnation of a known node is accepted."""
    assert isinstance(check_hello(HELLO, MINE, newest_incarnation=0), HelloReply)


def test_release_that_also_speaks_newer_versions_is_welcome() -> None:
    """During an upgrade the common version is spoken, and what a newer HELLO says besides is ignored."""
    hello = replace(HELLO, version_max=99)
    assert check_hello(hello, MINE, newest_incarnation=0) == HelloReply(MINE, PROTOCOL_VERSION_MAX)
    assert decode_hello(encode_hello(hello)[:4] + msgpack.encode(asdict(hello) | {"new": [1]})) == hello
    with pytest.raises(ProtocolError):
        decode_hello(encode_hello(HELLO) + b"new fields")


def test_release_with_an_older_peer_protocol_is_refused() -> None:
    """The error names both ranges of versions, whatever follows them in the message."""
    with pytest.raises(UnsupportedVersion, match="speaks the protocol 1 to 2"):
        decode_hello(b"\x01\x00\x02\x00")


def test_release_below_the_feature_level_is_refused() -> None:
    """Dialer and acceptor both refuse a release below the cluster's feature level, with advice, unless there is no
    cluster yet.
    """
    older = replace(THEIRS, feature_level=1)
    for theirs, fits in ((older, False), (THEIRS, True), (replace(older, cluster=NO_CLUSTER), True)):
        hello = decode_hello(encode_hello(replace(HELLO, identity=theirs)))
        verdict = check_hello(hello, MINE, newest_incarnation=0, level=2)
        error = check_hello_reply(
            HelloReply(theirs, PROTOCOL_VERSION_MAX), MINE, NodeId(2), newest_incarnation=0, level=2
        )
        if fits:
            assert isinstance(verdict, HelloReply)
            assert error is None
        else:
            assert isinstance(verdict, HelloRefusal)
            assert "supports only levels up to 1: start the newer release" in verdict.explanation
            assert isinstance(error, UnsupportedVersion)


def test_release_without_a_common_version_is_told_before_the_rest_is_read() -> None:
    """A HELLO without a common protocol version is refused before the rest of it is parsed."""
    with pytest.raises(UnsupportedVersion, match="speaks the protocol 98 to 99"):
        decode_hello(bytes([98, 0, 99, 0]) + b"whatever")


@pytest.mark.parametrize(("mine", "theirs"), [(NO_CLUSTER, 70), (70, NO_CLUSTER), (NO_CLUSTER, NO_CLUSTER)])
def test_node_without_a_cluster_may_only_bootstrap(mine: int, theirs: int) -> None:
    """A node without a cluster is accepted for `init` and `join`, but not as a member."""
    me, them = replace(MINE, cluster=ClusterId(mine)), replace(THEIRS, cluster=ClusterId(theirs))
    hello = Hello(them, ANY_NODE, ConnectionPurpose.ONE_SHOT)
    assert isinstance(check_hello(hello, me, newest_incarnation=0), HelloReply)
    assert check_hello_reply(HelloReply(them, PROTOCOL_VERSION_MAX), me, ANY_NODE, newest_incarnation=0) is None
    assert not same_cluster(me, them)


def test_refusals_become_the_errors_that_the_dialer_reports() -> None:
    """Each refusal reason decodes to its error class, with the original message."""
    for why, error in (
        (HelloRefusalReason.VERSION, UnsupportedVersion),
        (HelloRefusalReason.BUSY, Overloaded),
        (HelloRefusalReason.CLUSTER, IdentityMismatch),
        (HelloRefusalReason.TARGET, WrongNode),
    ):
        refusal = decode_refusal(encode_refusal(HelloRefusal(why, "because")))
        assert type(refusal.as_error()) is error
        assert refusal.as_error().message == "because"


@given(identities, st.integers(0, 2**63 - 1), st.sampled_from(ConnectionPurpose))
def test_handshakes_survive_the_wire(identity: PeerIdentity, target: int, purpose: ConnectionPurpose) -> None:
    """Both sides of the handshake round-trip."""
    hello = Hello(identity, NodeId(target), purpose)
    assert decode_hello(encode_hello(hello)) == hello
    reply = HelloReply(identity, PROTOCOL_VERSION_MAX)
    assert HELLO_REPLY.decode(HELLO_REPLY.encode(reply)) == reply


@given(st.data())
def test_malformed_handshakes_are_refused(data: st.DataObject) -> None:
    """Cut or random bytes raise the declared errors and nothing else."""
    good = encode_hello(HELLO)
    bad = data.draw(st.one_of(st.binary(max_size=80), st.integers(0, len(good) - 1).map(lambda end: good[:end])))
    for decode in (decode_hello, HELLO_REPLY.decode, decode_refusal):
        try:
            decode(bad)
        except (ProtocolError, UnsupportedVersion):
            pass


@pytest.mark.parametrize(
    "wrong", [{"node": 0}, {"address": ("a", 1 << 16)}, {"address": ("a" * 256, 1)}, {"boot_position": (1, -1, 0)}]
)
def test_impossible_identity_is_refused(wrong: dict[str, object]) -> None:
    """Each field of an identity keeps to its range."""
    with pytest.raises(ProtocolError, match="malformed"):
        decode_hello(encode_hello(replace(HELLO, identity=replace(THEIRS, **wrong))))
