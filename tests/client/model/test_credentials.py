"""Where a client's credentials come from, where they may go, and that no message shows them."""

import pickle
import traceback
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from raftcache import AsyncClient, Client, ConfigError, Tls
from raftcache.auth import hashing
from raftcache.auth.login import login_from_header
from raftcache.client.model import credentials
from raftcache.client.model.options import ClientOptions

SECRET = "hunter2"
TOKEN = f"rct_1_{SECRET}"


def options(endpoints: Any = "localhost", **arguments: Any) -> ClientOptions:
    return AsyncClient(endpoints, **arguments)._options


def header(endpoints: Any = "localhost", **arguments: Any) -> str:
    return options(endpoints, **arguments).credentials.header()


def basic(user_and_password: bytes) -> str:
    return f"Basic {b64encode(user_and_password).decode()}"


def test_a_node_reads_the_header_that_a_client_writes() -> None:
    """Client and node agree on the header's form, on the prefix of tokens and on the longest secret."""
    login = login_from_header(
        "", header(user="ada@example.com", password="gr\N{LATIN SMALL LETTER U WITH DIAERESIS}n: \udcff").encode()
    )
    assert ("ada@example.com", b"gr\xc3\xbcn: \xff") == (login.user, login.secret)
    assert TOKEN.encode() == login_from_header("", header(token=f"{TOKEN}\n").encode()).secret
    assert hashing.TOKEN_PREFIX.decode() == credentials.TOKEN_PREFIX
    assert hashing.SECRET_BYTES_MAX == credentials.SECRET_BYTES_MAX


def test_a_url_gives_credentials_hosts_namespace_and_tls() -> None:
    """All parts of a URL are percent-decoded, and a host may be an IPv6 address."""
    found = options("raftcache://a%40b:p%2F%3F%23%ff,:@x@n1,[::1]:9,[fe80::1]/pages?ca=%2Fa%40b.pem&cache_prefix=m%3A")
    assert basic(b"a@b:p/?#\xff,:@x") == found.credentials.header()
    assert ("n1:7400", "[::1]:9", "[fe80::1]:7400") == found.endpoints
    assert ("pages", Tls("/a@b.pem"), "m:") == (found.namespace, found.tls, found.cache_prefix)
    assert (Tls(), None) == (options("raftcache://n1?tls=true").tls, options("raftcache://n1?tls=false").tls)


@pytest.mark.parametrize("userinfo", [TOKEN, f":{TOKEN}"])
def test_a_token_may_stand_in_a_url(userinfo: str) -> None:
    """A token takes the place of the user, or of the password without a user."""
    assert f"Bearer {TOKEN}" == header(f"raftcache://{userinfo}@localhost")


def test_arguments_override_the_url() -> None:
    """Each argument wins over its part of the URL, and a password completes the URL's user."""
    url = "raftcache://ada:one@localhost/pages?tls=true"
    found = options(url, token=TOKEN, namespace="other", tls=Tls("ca.pem"))
    assert (f"Bearer {TOKEN}", "other", Tls("ca.pem")) == (found.credentials.header(), found.namespace, found.tls)
    assert basic(b"ada:two") == header(url, password="two") == header("raftcache://ada@localhost", password="two")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("endpoints", "arguments", "advice"),
    [
        (f"raftcache://ada:{SECRET}", {}, "not host:port"),
        (f"raftcache://ada:{SECRET}@", {}, "at least one endpoint"),
        (f"raftcache://ada:{SECRET}/x@n1", {}, "%2F"),
        (f"raftcache://ada:1?{SECRET}@n1", {}, "%3F"),
        (f"raftcache://ada:1/{SECRET}!", {}, "one namespace"),
        (f"raftcache://ada:{SECRET}@n1:x", {}, "not host:port"),
        (f"raftcache://n1?token={TOKEN}", {}, "before the hosts"),
        (f"raftcache://n1?{SECRET}", {}, "unknown parameter"),
        (f"raftcache://n1?tls={SECRET}", {}, "true or false"),
        (f"raftcache://n1?token_file={TOKEN}", {}, "cannot be read"),
        ("raftcache://n1?tls=true&tls=false", {}, "once"),
        ("raftcache://n1?tls=false&ca=ca.pem", {}, "also specifies TLS files"),
        (f"raftcache://{SECRET}@localhost", {}, "specified together"),
        (f"redis://:{SECRET}@n1", {}, "must begin with raftcache://"),
        ([f"raftcache://ada:{SECRET}@n1"], {}, "single string"),
        (f"raftcache://ada:{SECRET}@n1".encode(), {}, "must be a string"),
        (f"raftcache://ada:{SECRET}@localhost,n1", {}, "unencrypted"),
        ("127.0.0.1.example.com", {"token": TOKEN}, "unencrypted"),
        ("n1", {"token": TOKEN, "allow_plaintext": "false"}, "True or False"),
        ("localhost", {"password": SECRET}, "specified together"),
        ("localhost", {"user": f"ada:{SECRET}"}, "without a colon"),
        ("localhost", {"user": "ada", "password": SECRET, "token": TOKEN}, "not both"),
        ("localhost", {"user": "ada", "password": [SECRET]}, "must be a string"),
        ("localhost", {"user": "ada", "password": SECRET * 200}, "1024 bytes"),
        ("localhost", {"token": f"{TOKEN}\r\nx: y"}, "printable ASCII"),
    ],
)
def test_a_mistake_is_explained_without_the_secret(endpoints: Any, arguments: dict[str, Any], advice: str) -> None:
    """Neither the error nor any exception that is chained to it shows the password or token."""
    with pytest.raises(ConfigError, match=advice) as raised:
        Client(endpoints, **arguments)
    error: BaseException | None = raised.value
    while error is not None:
        assert SECRET not in repr(error) + "".join(traceback.format_exception_only(error))
        error = error.__cause__ or error.__context__


def test_no_repr_shows_a_secret() -> None:
    """A client and its options print neither the password nor the header that is made from it."""
    for client in (Client(f"raftcache://ada:{SECRET}@localhost"), Client("localhost", token=TOKEN)):
        shown = f"{client} {client!r} {client._options} {vars(client)}"
        assert SECRET not in shown
        assert client._options.credentials.header().split()[1] not in shown


def test_a_secret_leaves_the_machine_only_with_tls_or_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loopback needs no TLS, and consent comes from an argument, the URL or the environment."""
    assert options("localhost,127.0.0.2,[::1]", token=TOKEN).loopback_only
    assert not options("n1", token=TOKEN, tls=Tls()).loopback_only
    assert not options("n1", token=TOKEN, allow_plaintext=True).loopback_only
    assert not options("raftcache://n1?allow_plaintext=true", token=TOKEN).loopback_only
    monkeypatch.setenv("RAFTCACHE_ALLOW_PLAINTEXT", "true")
    assert not options("n1", token=TOKEN).loopback_only
    with pytest.raises(ConfigError, match="unencrypted"):
        options("n1", token=TOKEN, allow_plaintext=False)


def test_the_environment_supplies_only_what_the_caller_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment's password never goes with another user, and an empty argument sends nothing."""
    monkeypatch.setenv("RAFTCACHE_USER", "ada")
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "one")
    assert basic(b"ada:one") == header() == header(user="ada")
    assert basic(b"ada:two") == header(password="two")
    assert (f"Bearer {TOKEN}", "") == (header(token=TOKEN), header(token=""))
    assert basic(b"bob:two") == header("raftcache://bob:two@localhost")
    with pytest.raises(ConfigError, match="specified together"):
        header(user="bob")
    assert "" == AsyncClient.from_env({"RAFTCACHE_ENDPOINTS": "localhost"})._options.credentials.header()
    monkeypatch.setenv("RAFTCACHE_TOKEN", TOKEN)
    with pytest.raises(ConfigError, match="set only one"):
        header()


def test_the_environments_credentials_are_for_its_endpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that also talks to another cluster does not send it the token of the first."""
    monkeypatch.setenv("RAFTCACHE_TOKEN", TOKEN)
    monkeypatch.setenv("RAFTCACHE_ENDPOINTS", "localhost:1,localhost:2")
    assert (f"Bearer {TOKEN}", "") == (header("localhost:2"), header("localhost:2,localhost:3"))


def test_a_file_is_read_again_also_by_a_pickled_client(tmp_path: Path) -> None:
    """A secret in a file follows the file, whether the URL or the environment names it."""
    (file := tmp_path / "token").write_text("one\n")
    clients = [
        AsyncClient(f"raftcache://localhost?token_file={file}"),
        AsyncClient.from_env({"RAFTCACHE_ENDPOINTS": "raftcache://localhost/a", "RAFTCACHE_TOKEN_FILE": str(file)}),
    ]
    clients.append(pickle.loads(pickle.dumps(clients[0])))
    file.write_text("two\n")
    assert ["Bearer two"] * 3 == [client._options.credentials.header() for client in clients]


def test_a_forked_child_keeps_the_credentials() -> None:
    """The connections that a child makes after a fork sign in as those of its parent."""
    client = Client("localhost", token=TOKEN)
    client._driver.process_id = -1
    assert f"Bearer {TOKEN}" == client._current_driver().core.authorization.current()
