"""TLS: both clients prove themselves, check the node, and say what is wrong."""

import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from raftcache.client import AsyncClient, Client, Tls
from raftcache.client.model.errors import DeadlineExceeded
from raftcache.client.transport.tls import ReloadableTls, describe_connection_error
from raftcache.errors import ConfigError, Unauthenticated
from raftcache.v1 import shard_map_pb2
from tests.framework.client.scripted_driver import table
from tests.framework.network.certificates import Authority


class ShardMapOnly(grpc.GenericRpcHandler):
    """A node that knows nothing but its map."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> "grpc.RpcMethodHandler[bytes, bytes] | None":
        def respond(request: bytes, context: grpc.ServicerContext) -> bytes:
            response: shard_map_pb2.ShardMapResponse = table()
            return response.SerializeToString()

        return grpc.unary_unary_rpc_method_handler(respond)


@pytest.fixture
def tls(tmp_path: Path) -> Tls:
    """The client's files; the node's are beside them."""
    authority = Authority()
    for name in ("node", "client"):
        certificate = authority.issue(name)
        (tmp_path / f"{name}.pem").write_bytes(certificate.chain)
        (tmp_path / f"{name}.key").write_bytes(certificate.key)
    (tmp_path / "ca.pem").write_bytes(authority.chain)
    (tmp_path / "other-ca.pem").write_bytes(Authority().chain)
    return Tls(str(tmp_path / "ca.pem"), str(tmp_path / "client.pem"), str(tmp_path / "client.key"))


@pytest.fixture
def endpoint(tls: Tls, tmp_path: Path) -> Iterator[str]:
    """A node that asks for certificates."""
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, handlers=[ShardMapOnly()])
        pair = ((tmp_path / "node.key").read_bytes(), (tmp_path / "node.pem").read_bytes())
        credentials = grpc.ssl_server_credentials([pair], (tmp_path / "ca.pem").read_bytes(), require_client_auth=True)
        port = server.add_secure_port("127.0.0.1:0", credentials)
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


async def test_both_clients_use_mutual_tls(endpoint: str, tls: Tls) -> None:
    """Both clients verify the node and present their own certificate."""
    with Client(endpoint, tls=tls, timeout=30) as rc:
        assert 7 == rc.ping().cluster
    async with AsyncClient(endpoint, tls=tls, timeout=30) as rc_of_loop:
        assert 7 == (await rc_of_loop.ping()).cluster


@pytest.mark.slow
def test_an_untrusted_node_gets_no_request(endpoint: str, tls: Tls, tmp_path: Path) -> None:
    """No request arrives if the node has another authority, or the client has no certificate or no TLS."""

    def complaint(wrong: Tls | None, seconds: float) -> str:
        with Client(endpoint, tls=wrong, timeout=seconds) as rc:
            with pytest.raises((DeadlineExceeded, Unauthenticated)) as raised:
                rc.ping()
        return raised.value.message

    for wrong in (replace(tls, ca=str(tmp_path / "other-ca.pem")), Tls(tls.ca), None):
        told = "does not trust the node's certificate" if wrong and wrong.cert else "cannot connect"
        # On a busy machine the time may be over before the handshake is.
        assert any(told in complaint(wrong, seconds) for seconds in (0.5, 5, 50))


async def test_a_certificate_that_is_not_trusted_ends_the_first_call(endpoint: str, tls: Tls, tmp_path: Path) -> None:
    """Waiting would not help, so both clients raise after one attempt. With another endpoint they try that one."""
    wrong = replace(tls, ca=str(tmp_path / "other-ca.pem"))
    with (
        Client(endpoint, tls=wrong, timeout=30) as rc,
        pytest.raises(Unauthenticated, match="does not trust") as raised,
    ):
        rc.ping()
    assert 1 == raised.value.attempts
    async with AsyncClient(endpoint, tls=wrong, timeout=30) as rc_of_loop:
        with pytest.raises(Unauthenticated, match="does not trust"):
            await rc_of_loop.ping()
    misnamed = endpoint.replace("127.0.0.1", "[::ffff:127.0.0.1]")
    with Client(misnamed, tls=tls, timeout=30) as rc, pytest.raises(Unauthenticated, match="mismatch"):
        rc.ping()
    with Client([misnamed, endpoint], tls=tls, timeout=30) as rc:
        assert 7 == rc.ping().cluster


@pytest.mark.parametrize(
    ("reason", "told"),
    [
        ("TLSV13_ALERT_CERTIFICATE_REQUIRED", "the node rejects this client's certificate: certificate required"),
        ("TLSV1_ALERT_UNKNOWN_CA", "the node rejects this client's certificate: unknown ca"),
        ("SSLV3_ALERT_CERTIFICATE_EXPIRED", "the node rejects this client's certificate: certificate expired"),
        ("TLSV1_ALERT_PROTOCOL_VERSION", "as OpenSSL says it"),
        ("WRONG_VERSION_NUMBER", "the node does not speak TLS on that port"),
        ("PACKET_LENGTH_TOO_LONG", "the node does not speak TLS on that port"),
        (None, "as OpenSSL says it"),
    ],
)
def test_a_refusal_says_whose_certificate_it_was(reason: str | None, told: str) -> None:
    """The error says whose certificate was refused, judging by the TLS alert that the node sent."""
    error = ssl.SSLError(1, "as OpenSSL says it")
    error.reason = reason  # type: ignore[assignment]
    assert told in describe_connection_error(error)


@pytest.mark.slow
async def test_renewed_files_are_taken_up(endpoint: str, tls: Tls, tmp_path: Path) -> None:
    """A new connection uses the certificate files as they are now, since programs outlive their certificates."""
    stranger = Authority().issue("client")

    def exchange(certificate: bytes, key: bytes) -> tuple[bytes, bytes]:
        """Puts new files in the place of the old ones, whose bytes it returns."""
        old = (tmp_path / "client.pem").read_bytes(), (tmp_path / "client.key").read_bytes()
        for name, data in (("client.pem", certificate), ("client.key", key)):
            (tmp_path / "new").write_bytes(data)
            (tmp_path / "new").replace(tmp_path / name)
        return old

    with Client(endpoint, tls=tls, timeout=30) as rc:
        async with AsyncClient(endpoint, tls=tls, timeout=30) as rc_of_loop:
            valid = exchange(stranger.chain, stranger.key)
            # Which of the two depends on whether the node's gRPC library says why it closes the connection.
            with pytest.raises((DeadlineExceeded, Unauthenticated)):
                rc.ping(timeout=0.5)
            with pytest.raises((DeadlineExceeded, Unauthenticated)):
                await rc_of_loop.ping(timeout=0.5)
            exchange(*valid)
            assert 7 == rc.ping().cluster
            assert 7 == (await rc_of_loop.ping()).cluster


def test_files_that_are_being_replaced_are_not_read_yet(tls: Tls) -> None:
    """The old key pair stays in use until both the new certificate and the new key are in place."""
    files = ReloadableTls(tls)
    old, renewed = files.current, Authority().issue("client")
    assert not files.reload()
    Path(str(tls.cert)).write_bytes(renewed.chain)
    assert not files.reload()
    assert files.current is old
    Path(str(tls.key)).write_bytes(renewed.key)
    assert files.reload()
    assert files.current is not old
    assert not files.reload()


def test_files_that_cannot_be_read_are_named(endpoint: str, tls: Tls) -> None:
    """An unreadable file is named at the first call, and half a key pair is refused at once."""
    with Client(endpoint, tls=replace(tls, ca="/nowhere/ca.pem")) as rc:
        with pytest.raises(ConfigError, match=r"/nowhere/ca\.pem"):
            rc.ping()
    with pytest.raises(ConfigError, match="key"):
        Tls(cert="me.pem")


def test_files_with_wrong_content_are_named_before_connecting(tls: Tls, tmp_path: Path) -> None:
    """Files with the wrong content are refused up front, or gRPC would fail each connection until the deadline."""
    (tmp_path / "note.txt").write_text("no certificate")
    note = str(tmp_path / "note.txt")
    for wrong, named in (
        (replace(tls, ca=note), r"note\.txt' does not contain a CA certificate"),
        (replace(tls, cert=note), r"note\.txt' and '.*client\.key' are not a certificate and its matching private key"),
        (
            replace(tls, key=str(tmp_path / "node.key")),
            r"client\.pem' and '.*node\.key' are not a certificate and its matching private key",
        ),
    ):
        with Client("127.0.0.1:1", tls=wrong) as rc:
            with pytest.raises(ConfigError, match=named):
                rc.ping()
