"""Every text file gives the same result with and without a byte order mark, and other encodings are named."""

import os
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from raftcache.client.model.credentials import credentials_from_environment
from raftcache.client.model.options import Tls
from raftcache.client.transport.tls import client_context
from raftcache.config.load import load
from raftcache.errors import ConfigError
from raftcache.migration.line_import import _parse_lines
from raftcache.net.tls import TlsFiles, load_client_port_tls, load_peer_tls
from raftcache.server.system.dev_ca import create_authority, issue_node
from raftcache.server.system.node_secrets import read_bootstrap_token
from raftcache.storage.backup.keys import BackupKeyFile, generate_key, new_key
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.new_password import read_secret
from raftcache.toolkit.profiles import load_profiles, profiles_path
from tests.framework.cli.shell import Run


def header_of(variable: str) -> Callable[[Path], str]:
    """Returns a function that signs in with the file that `variable` names."""
    return lambda path: credentials_from_environment({"RAFTCACHE_USER": "ada", variable: str(path)}).header()


READERS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "settings": ('[node]\nname = "n1"\n', lambda path: load(path=path)),
    "profiles": ('{"current": "a", "profiles": {}}', lambda _: load_profiles()),
    "new password": ("correct-horse\n", read_secret),
    "password": ("correct-horse\n", header_of("RAFTCACHE_PASSWORD_FILE")),
    "token": ("rct_a_b \n", header_of("RAFTCACHE_TOKEN_FILE")),
    "bootstrap token": ("a" * 32, lambda path: read_bootstrap_token(str(path))),
    "backup key": (new_key("today")[1], lambda path: list(BackupKeyFile(path).load())),
}


@pytest.mark.usefixtures("state_home")
@pytest.mark.parametrize("kind", READERS)
def test_file_is_utf_8_with_or_without_a_mark(kind: str) -> None:
    """The file has the line breaks of Windows, too."""
    (text, read), path = READERS[kind], profiles_path()
    path.parent.mkdir(parents=True)
    path.touch(0o600)
    path.write_text(text)
    expected = read(path)
    path.write_text(text, "utf-8-sig", newline="\r\n")
    assert expected == read(path)
    for encoding in ("utf-16", "utf-16-le"):
        path.write_text(text, encoding)
        with pytest.raises(ConfigError, match=r"is not UTF-8 text.*UTF-16"):
            read(path)


@pytest.mark.parametrize("kind", ["password", "new password"])
def test_space_after_a_password_is_named(kind: str, tmp_path: Path) -> None:
    """`echo secret > file` writes one in Windows' cmd."""
    (path := tmp_path / "password").write_bytes(b"correct-horse \r\n")
    with pytest.raises(ConfigError, match="space or tab at the end"):
        READERS[kind][1](path)


def test_rotation_keeps_the_keys_of_a_marked_file(tmp_path: Path) -> None:
    """The mark must not end up in the middle of the file."""
    (path := tmp_path / "key").write_text(new_key("today")[1], "utf-8-sig")
    assert generate_key(path, rotate=True, created="today") == list(BackupKeyFile(path).load())


def test_certificates_and_keys_may_have_marks_and_comments(tmp_path: Path) -> None:
    """That holds for both ports of a node, for the client, and for a bundle that `cat` has joined."""
    other = create_authority(tmp_path / "other").certificate.read_text()
    authority = create_authority(tmp_path)
    for path in (authority.certificate, authority.key):
        path.write_text(path.read_text(), "utf-8-sig")
    node = issue_node(tmp_path, "n1")
    for path in (node.certificate, node.key):
        path.write_text(path.read_text(), "utf-8-sig", newline="\r\n")
    with authority.certificate.open("a", encoding="utf-8") as bundle:
        bundle.write(f"\ufeff{other}# Zoë's\n")
    files = TlsFiles(node.certificate, node.key, authority.certificate)
    tls = Tls(*map(os.fspath, (authority.certificate, node.certificate, node.key)))
    contexts: list[ssl.SSLContext] = [load_client_port_tls(files).context(), load_peer_tls(files).dial]
    assert [2, 2, 2] == [len(each.get_ca_certs()) for each in (*contexts, client_context(tls))]
    node.key.write_text(node.key.read_text("utf-8-sig"), "utf-16")
    for read in (lambda: load_peer_tls(files), lambda: client_context(tls)):
        with pytest.raises(ConfigError, match=r"n1\.key is not UTF-8 text"):
            read()


def test_transaction_in_another_encoding_is_not_guessed(run: Run) -> None:
    """`json.loads` would detect UTF-16 in bytes."""
    assert "standard input is not UTF-8 text" in run("txn", input="{}".encode("utf-16")).stderr


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ('{"key": "a", "value": "1"}'.encode("utf-16"), "keys.jsonl is not UTF-8 text"),
        (b'[{"key": "a", "value": "1"}]', "keys.jsonl is a JSON array"),
    ],
)
def test_import_of_another_kind_of_file_stops_at_once(data: bytes, words: str) -> None:
    """The error names the cause."""
    with pytest.raises(CliError, match=words):
        next(_parse_lines([data], "keys.jsonl"))


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        (b'"Zo\xeb"', "Windows-1252"),
        (b"5", 'write "5"'),
        (b'"x", "expire_at_ms": 4e12', "without quotes or a decimal point"),
        (b'"x", "expire_at_ms": true', "must be null, or a whole number"),
    ],
)
def test_malformed_line_of_an_import_says_what_to_write(rest: bytes, words: str) -> None:
    """A blank line with a mark before it is skipped."""
    blank, error = _parse_lines([b"\xef\xbb\xbf\r\n", b'{"key": "a", "value": %b}' % rest], "keys.jsonl")
    assert (None, True) == (blank, words in str(error))
