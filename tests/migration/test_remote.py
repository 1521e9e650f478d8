"""What `raftcache import redis://` sends and refuses before it reads a key. Real imports are tested beside the Redis gateway."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from raftcache.cli import main
from raftcache.migration.remote import open_remote
from raftcache.toolkit.exits import CliError, ExitCode


@pytest.mark.parametrize(
    "rest", ["host/x", "host/1x", "host/1/2", "host/-1", "host:port/1", "host/1?db=2", "/1", "a..b"]
)
def test_a_malformed_url_is_refused(rest: str) -> None:
    """redis-py alone would read another database or host than the one that was meant."""
    with pytest.raises(CliError, match="write the URL as") as raised, open_remote(f"redis://{rest}", 1.0):
        pass
    assert ExitCode.USAGE == raised.value.code


def test_a_password_on_the_command_line_is_refused() -> None:
    """A URL with a password would show in the process list, so the command says where else to put it."""
    result = CliRunner().invoke(main, ["import", "redis://:hunter2@localhost", "--endpoints", "127.0.0.1:1"])
    assert (ExitCode.USAGE, True, False) == (
        result.exit_code,
        "REDISCLI_AUTH" in result.output,
        "hunter2" in result.output,
    )


def test_a_redis_that_is_down_is_unavailable() -> None:
    """A refused connection has the exit code that tells a script to try again."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(CliError, match="Redis cannot be reached") as raised, open_remote(url, 10.0):
            pass
    assert ExitCode.UNAVAILABLE == raised.value.code


def test_a_missing_library_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without redis-py the command says how to install it."""
    monkeypatch.setitem(sys.modules, "redis", None)
    for module in ("redis_import", "remote"):
        monkeypatch.delitem(sys.modules, f"raftcache.migration.{module}", raising=False)
    result = CliRunner().invoke(main, ["import", "redis://localhost", "--endpoints", "127.0.0.1:1"])
    assert (ExitCode.FAILURE, True) == (result.exit_code, "the extra [redis]" in result.output)


def received_by(listener: socket.socket) -> bytes:
    """Accepts one connection, replies OK to each command, and returns all that the client has sent."""
    received = b""
    with listener.accept()[0] as connection:
        while data := connection.recv(4096):
            received += data
            connection.sendall(b"+OK\r\n" * data.count(b"*"))
    return received


@pytest.mark.parametrize(
    ("login", "password", "expected"),
    [
        ("", "", b""),
        ("reader@", "", b""),
        ("default@", "\udcff#", b"*2\r\n$4\r\nAUTH\r\n$2\r\n\xff#\r\n"),
        ("%FE@", "p", b"*3\r\n$4\r\nAUTH\r\n$1\r\n\xfe\r\n$1\r\np\r\n"),
    ],
)
def test_connecting_sends_only_the_login(
    monkeypatch: pytest.MonkeyPatch, login: str, password: str, expected: bytes
) -> None:
    """A password need not be UTF-8. No CLIENT SETINFO is sent, which an old or restricted Redis counts as an error."""
    monkeypatch.setenv("REDISCLI_AUTH", password)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server:
        listener.settimeout(10.0)
        received = server.submit(received_by, listener)
        with open_remote(f"redis://{login}127.0.0.1:{listener.getsockname()[1]}", 10.0):
            pass
        assert expected == received.result()


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis://host?ssl_ca_certs=ca.crt", "write the URL as"),
        ("rediss://host?ssl_cert_reqs=none", "write the URL as"),
        ("rediss://host?ssl_keyfile=/missing", "cannot read the file /missing"),
    ],
)
def test_a_url_may_name_only_the_files_of_tls(url: str, message: str) -> None:
    """A file without TLS, or an option that is ignored, would give a false sense of security."""
    with pytest.raises(CliError, match=message), open_remote(url, 1.0):
        pass
