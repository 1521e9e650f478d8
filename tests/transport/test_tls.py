"""TLS on the peer and client ports: which certificates are accepted, and the error for each refusal."""

import shutil
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from raftcache.errors import ConfigError
from raftcache.model.ids import NodeId, ShardId
from raftcache.net.tls import (
    PeerTls,
    TlsFiles,
    first_to_expire,
    load_client_port_tls,
    load_peer_tls,
)
from raftcache.net.tls_server import describe_certificate
from raftcache.raft.messages import InstallSnapshot
from raftcache.server.system.dev_ca import IssuedCertificate, create_authority, issue_client, issue_node
from raftcache.transport.snapshots import SnapshotSink
from tests.framework.network.certificates import SERVER_AND_CLIENT, Authority
from tests.framework.network.peers import FAST, Node, outcome, rig, soon_ns
from tests.framework.network.snapshots import Receiver, Source, transfer

TWO = NodeId(2)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An authority with two nodes and a client."""
    made = tmp_path_factory.mktemp("certs")
    create_authority(made)
    issue_node(made, "one")
    issue_node(made, "two")
    issue_client(made, "tool")
    return made


@pytest.fixture(scope="module")
def strangers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an unrelated authority and one node's certificate."""
    made = tmp_path_factory.mktemp("strangers")
    create_authority(made)
    issue_node(made, "one")
    return made


def files(directory: Path, name: str, *, authority: Path | None = None) -> TlsFiles:
    return TlsFiles(directory / f"{name}.crt", directory / f"{name}.key", (authority or directory) / "ca.crt")


def unchecked_dial(tls_files: TlsFiles) -> ssl.SSLContext:
    """Returns a client TLS context that skips this project's own certificate checks."""
    dial = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dial.check_hostname = False
    dial.load_verify_locations(tls_files.authority)
    dial.load_cert_chain(tls_files.certificate, tls_files.key)
    return dial


async def greet(one: Node, two: Node) -> None:
    await one.beat_until(2, lambda: bool(two.messages))


async def refusal(one: Node) -> str:
    await one.beat_until(2, lambda: bool(one.reported("peer_unreachable")))
    return one.reported("peer_unreachable")[0]


async def refused_by(two: Node) -> tuple[str, str]:
    """Whose certificate the node says it refused, and why."""
    await two.until(lambda: bool(two.reported("peer_refused")))
    fields = next(fields for name, fields in two.reports if name == "peer_refused")
    return str(fields.get("certificate")), str(fields["error"])


@pytest.mark.slow
async def test_nodes_with_certificates_of_one_authority_talk(directory: Path) -> None:
    """Nodes with certificates from one authority exchange messages, requests and snapshots over TLS 1.3."""
    receiver = Receiver()
    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(directory, "node-one")))
        two = await net.node(2, tls=load_peer_tls(files(directory, "node-two")), begin_snapshot=receiver.begin)
        await greet(one, two)
        assert await one.ask(2, bytes(1 << 20)) == b"answer to " + bytes(1 << 20)
        assert await transfer(one, Source(bytes(3 << 20)))
        await two.beat_until(1, lambda: bool(one.messages))
        link = one.network._links[TWO].connection
        assert link is not None
        assert link._transport is not None
        assert link._transport.get_extra_info("ssl_object").version() == "TLSv1.3"


async def test_node_of_another_authority_is_refused(directory: Path, strangers: Path) -> None:
    """The dialer does not trust the acceptor, and says why."""
    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(strangers, "node-one")))
        two = await net.node(2, tls=load_peer_tls(files(directory, "node-two")))
        assert "this node does not trust the other node's certificate: " in await refusal(one)
        assert ("none", "it rejects this node's certificate or TLS settings: unknown ca") == await refused_by(two)
        assert two.messages == []


@pytest.mark.slow
async def test_stranger_that_trusts_us_is_refused_all_the_same(directory: Path, strangers: Path) -> None:
    """A node with a certificate from another authority is refused, even if it trusts this cluster's authority."""
    async with rig() as net:
        mixed = files(strangers, "node-one", authority=directory)
        tls = load_peer_tls(files(directory, "node-two"))
        one = await net.node(1, tls=PeerTls(tls.accept, unchecked_dial(mixed), tls.expires))
        two = await net.node(2, tls=tls)
        assert "unknown ca" in await refusal(one)
        certificate, reason = await refused_by(two)
        assert "CN=one, valid until 20" in certificate
        assert "unable to get local issuer certificate" == reason
        assert two.messages == []
        assert two.heard("connected", 1) == 0


async def test_dialer_without_certificate_is_refused(directory: Path) -> None:
    """The peer port refuses a dialer without a certificate."""
    async with rig() as net:
        tls = load_peer_tls(files(directory, "node-two"))
        dial = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        dial.check_hostname = False
        dial.load_verify_locations(directory / "ca.crt")
        one = await net.node(1, tls=PeerTls(tls.accept, dial, tls.expires))
        two = await net.node(2, tls=tls)
        assert "certificate required" in await refusal(one)
        assert ("none", "peer did not return a certificate") == await refused_by(two)
        assert two.messages == []


@pytest.mark.slow
async def test_client_certificate_does_not_open_the_peer_port(directory: Path) -> None:
    """The peer port refuses a client's certificate, although it is from the right authority."""
    async with rig() as net:
        tls = load_peer_tls(files(directory, "node-two"))
        dial = unchecked_dial(files(directory, "client-tool"))
        one = await net.node(1, tls=PeerTls(tls.accept, dial, tls.expires))
        two = await net.node(2, tls=tls)
        await refusal(one)
        await two.until(lambda: bool(two.reported("peer_refused")))
        assert "client's certificate" in two.reported("peer_refused")[0]
        assert two.messages == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("usages", "words"),
    [((), "lacks serverAuth"), (SERVER_AND_CLIENT, "none of the names in tls.node_names")],
    ids=["no usages", "both usages"],
)
async def test_client_certificate_of_a_shared_authority_does_not_open_the_peer_port(
    tmp_path: Path, usages: tuple[x509.ObjectIdentifier, ...], words: str
) -> None:
    """A certificate that OpenSSL accepts for any purpose passes only with serverAuth and one of the nodes' names."""
    authority = Authority()
    (tmp_path / "ca.crt").write_bytes(authority.chain)
    authority.issue("n2.nodes.test", usages=SERVER_AND_CLIENT).write(tmp_path / "node")
    authority.issue("app.test" if usages else "n1.nodes.test", usages=usages).write(tmp_path / "client")
    names = ("*.nodes.test",)
    tls = load_peer_tls(files(tmp_path, "node"), node_names=names)
    with pytest.raises(ConfigError, match=words):
        load_peer_tls(files(tmp_path, "client"), node_names=names)
    async with rig() as net:
        one = await net.node(1, tls=PeerTls(tls.accept, unchecked_dial(files(tmp_path, "client")), tls.expires))
        two = await net.node(2, replace(FAST, node_names=names), tls=tls)
        await refusal(one)
        assert words in (await refused_by(two))[1]
        assert [] == two.messages
        await greet(await net.node(3, replace(FAST, node_names=names), tls=tls), two)


@pytest.mark.slow
async def test_certificate_that_only_openssl_accepts_ends_no_node(directory: Path, tmp_path: Path) -> None:
    """A certificate with an explicit `CA:FALSE`, which OpenSSL accepts and strict DER forbids, does not crash the
    dialer.
    """
    with pytest.MonkeyPatch.context() as patch:
        explicit = x509.UnrecognizedExtension(x509.ExtensionOID.BASIC_CONSTRAINTS, bytes.fromhex("3003010100"))
        patch.setattr(x509, "BasicConstraints", lambda **_: explicit)
        issue_node(shutil.copytree(directory, tmp_path, dirs_exist_ok=True), "odd")
    odd = files(tmp_path, "node-odd")
    with pytest.raises(ConfigError, match=r"node-odd\.crt is malformed"):
        load_peer_tls(odd)
    tls = load_peer_tls(files(directory, "node-two"))
    tls.accept.load_cert_chain(odd.certificate, odd.key)
    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(directory, "node-one")))
        await net.node(2, tls=tls)
        assert "malformed certificate" in await refusal(one)
        assert not await transfer(one, Source(b"state"))


def test_certificate_of_an_unknown_version_is_described(directory: Path) -> None:
    """`describe_certificate` calls a certificate of an unknown version unreadable instead of raising."""
    der = ssl.PEM_cert_to_DER_cert((directory / "node-one.crt").read_text())
    assert describe_certificate(der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020107"), 1)).startswith(
        "unreadable"
    )


@pytest.mark.interpreted
@pytest.mark.parametrize("checksum", [0, 0x80030316], ids=["no version of TLS", "like a long record"])
async def test_plain_dialer_at_a_tls_port_is_refused(
    directory: Path, monkeypatch: pytest.MonkeyPatch, checksum: int
) -> None:
    """A dialer without TLS is refused by a port with TLS."""
    monkeypatch.setattr("raftcache.transport.frames.crc32c", lambda *_: checksum)
    async with rig() as net:
        one = await net.node(1)
        two = await net.node(2, tls=load_peer_tls(files(directory, "node-two")))
        await refusal(one)
        assert ("none", "it does not speak TLS") == await refused_by(two)
        assert two.messages == []


async def test_tls_dialer_at_a_plain_port_is_refused(directory: Path) -> None:
    """A port without TLS refuses a TLS dialer, and reports that only one side speaks TLS."""
    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(directory, "node-one")))
        two = await net.node(2)
        await refusal(one)
        await two.until(lambda: bool(two.reported("peer_refused")))
        assert "one side speaks TLS and the other does not" in two.reported("peer_refused")[0]


@pytest.mark.slow
async def test_snapshot_sender_checks_certificates_too(directory: Path, strangers: Path) -> None:
    """A snapshot is not sent to a node whose certificate is not trusted."""

    def begin(from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int) -> SnapshotSink:
        raise AssertionError("nothing may arrive")

    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(directory, "node-one")))
        await net.node(2, tls=load_peer_tls(files(strangers, "node-one")), begin_snapshot=begin)
        assert not await transfer(one, Source(b"all the data"))
        assert "does not trust the other node's certificate" in one.reported("snapshot_not_sent")[0]


@pytest.mark.slow
async def test_reloaded_certificates_count_for_new_connections(directory: Path, strangers: Path) -> None:
    """After certificates are reloaded, existing links stay up and new connections need the new authority."""
    async with rig() as net:
        one = await net.node(1, tls=load_peer_tls(files(directory, "node-one")))
        two = await net.node(2, tls=load_peer_tls(files(directory, "node-two")))
        await greet(one, two)
        two.network.reload_tls(load_peer_tls(files(strangers, "node-one")))
        assert await one.ask(2, b"still") == b"answer to still"
        other = await net.node(3, tls=load_peer_tls(files(strangers, "node-one")))
        count = len(two.messages)
        await other.beat_until(2, lambda: len(two.messages) > count)
        await two.beat_until(3, lambda: bool(other.messages))
        late = await net.node(4, tls=load_peer_tls(files(directory, "node-one")))
        assert "does not trust the other node's certificate" in await refusal(late)
        ask = one.network.request_address
        response = await outcome(lambda done: ask(one.address, 1, b"self", done, soon_ns()))
        assert response == b"answer to self"


# --- Errors that say what to do -----------------------------------------------------------------------------------


def test_missing_file_is_named(directory: Path) -> None:
    """The error for a missing TLS file names the file, its purpose and the command that creates it."""
    with pytest.raises(ConfigError, match=r"node-nine\.crt \(certificate chain\) does not exist.*raftcache certs"):
        load_peer_tls(files(directory, "node-nine"))


def test_unreadable_file_is_named(directory: Path, tmp_path: Path) -> None:
    """The error for an unreadable TLS file names its purpose and the cause."""
    with pytest.raises(ConfigError, match=r"\(private key\) cannot be read: Is a directory"):
        load_peer_tls(TlsFiles(directory / "node-one.crt", tmp_path, directory / "ca.crt"))


def test_key_of_another_certificate_is_named(directory: Path) -> None:
    """The error for a key that does not match its certificate names both files."""
    mixed = TlsFiles(directory / "node-one.crt", directory / "node-two.key", directory / "ca.crt")
    with pytest.raises(ConfigError, match=r"node-two\.key is not the key of .*node-one\.crt"):
        load_peer_tls(mixed)


def test_file_of_the_wrong_kind_is_named(directory: Path) -> None:
    """The error for a key in place of a certificate, or the reverse, names the file."""
    with pytest.raises(ConfigError, match=r"node-one\.key holds no certificate"):
        load_peer_tls(TlsFiles(directory / "node-one.key", directory / "node-one.crt", directory / "ca.crt"))
    with pytest.raises(ConfigError, match=r"node-one\.crt is not a private key"):
        load_peer_tls(TlsFiles(directory / "node-one.crt", directory / "node-one.crt", directory / "ca.crt"))
    with pytest.raises(ConfigError, match=r"ca\.key holds no certificate"):
        load_peer_tls(TlsFiles(directory / "node-one.crt", directory / "node-one.key", directory / "ca.key"))


def test_expired_certificate_is_named_with_its_date(directory: Path) -> None:
    """An expired certificate is refused when it is loaded, with its expiry date."""
    later = datetime.now(UTC) + timedelta(days=400)
    with pytest.raises(ConfigError, match=r"node-one\.crt: the certificate of CN=one expired at \d{4}-\d\d-\d\d"):
        load_peer_tls(files(directory, "node-one"), now=later)


def test_clock_that_is_behind_is_suspected(directory: Path) -> None:
    """The error for a certificate that is not valid yet advises to check the clock."""
    earlier = datetime.now(UTC) - timedelta(days=1)
    with pytest.raises(ConfigError, match="check the clock"):
        load_peer_tls(files(directory, "node-one"), now=earlier)


def test_expired_authority_is_named(tmp_path: Path) -> None:
    """A node's certificate counts as expired once its authority has expired."""
    create_authority(tmp_path, days=10)
    issue_node(tmp_path, "one")
    later = datetime.now(UTC) + timedelta(days=11)
    with pytest.raises(ConfigError, match=r"node-one\.crt: the certificate of CN=one expired"):
        load_peer_tls(files(tmp_path, "node-one"), now=later)


def test_replaced_authority_may_end_in_the_file_of_both(tmp_path: Path) -> None:
    """An authority file with an old and a new authority is still accepted after the old one has expired."""
    create_authority(tmp_path / "old", days=10)
    create_authority(tmp_path / "new")
    issue_node(tmp_path / "new", "one")
    both = tmp_path / "ca.crt"
    both.write_bytes(b"".join((tmp_path / name / "ca.crt").read_bytes() for name in ("old", "new")))
    new = TlsFiles(tmp_path / "new" / "node-one.crt", tmp_path / "new" / "node-one.key", both)
    load_peer_tls(new, now=datetime.now(UTC) + timedelta(days=11))
    assert new.certificate == first_to_expire(new).path


def test_client_certificate_is_none_for_a_node(directory: Path) -> None:
    """A node refuses to load a client's certificate as its own."""
    with pytest.raises(ConfigError, match="is a client's certificate"):
        load_peer_tls(files(directory, "client-tool"))


def test_expiry_is_known_for_the_metric(directory: Path) -> None:
    """The loaded TLS settings carry the certificate's expiry, for `raftcache_cert_expiry_timestamp_seconds`."""
    assert load_peer_tls(files(directory, "node-one")).expires > datetime.now(UTC) + timedelta(days=300)


def handshake(accept: ssl.SSLContext, dial: ssl.SSLContext, host: str) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Both ends in memory. Raises `ssl.SSLError` of whichever end refuses."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = accept.wrap_bio(to_server, to_client, server_side=True)
    client = dial.wrap_bio(to_client, to_server, server_hostname=host)
    done: set[ssl.SSLObject] = set()
    while len(done) < 2:
        for end in (client, server):
            try:
                end.do_handshake()
                done.add(end)
            except ssl.SSLWantReadError:
                pass
    return client, server


def test_client_port_is_mutual_and_speaks_h2(directory: Path) -> None:
    """The client port negotiates mutual TLS 1.3 with ALPN `h2`, and its certificate matches only its own host name."""
    accept = load_client_port_tls(files(directory, "node-one")).context("h2")
    dial = unchecked_dial(files(directory, "client-tool", authority=directory))
    dial.check_hostname = True
    dial.set_alpn_protocols(["h2"])
    client, server = handshake(accept, dial, "localhost")
    assert (client.version(), client.selected_alpn_protocol()) == ("TLSv1.3", "h2")
    assert server.getpeercert() is not None
    with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
        handshake(accept, dial, "elsewhere.example")


def test_client_port_works_on_a_python_without_memfd_create(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Pythons of conda lack that function."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    accept = load_client_port_tls(files(directory, "node-one")).context()
    handshake(accept, unchecked_dial(files(directory, "client-tool", authority=directory)), "localhost")


def test_client_port_refuses_strangers(directory: Path, strangers: Path) -> None:
    """A client's certificate must be of the configured authority, unless anybody is to connect."""
    dial = unchecked_dial(files(strangers, "node-one", authority=directory))
    with pytest.raises(ssl.SSLError):
        handshake(load_client_port_tls(files(directory, "node-one")).context(), dial, "localhost")
    anybody = replace(files(directory, "node-one"), authority=None)
    handshake(load_client_port_tls(anybody).context(), dial, "localhost")


def test_files_of_the_client_port_are_checked_before_they_are_used(directory: Path) -> None:
    """A missing TLS file of the client port is an error that names it, not a port that refuses everybody."""
    with pytest.raises(ConfigError, match="node-nine"):
        load_client_port_tls(files(directory, "node-nine"))


def test_issued_files_are_what_the_settings_want(tmp_path: Path) -> None:
    """The files returned by `issue_node` load as peer TLS settings unchanged."""
    create_authority(tmp_path)
    issued: IssuedCertificate = issue_node(tmp_path, "one")
    assert load_peer_tls(TlsFiles(issued.certificate, issued.key, issued.authority)).expires == issued.expires.replace(
        microsecond=0
    )
