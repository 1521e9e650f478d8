"""A per-port setting has one value for all ports, and exceptions."""

import pytest

from raftcache.config.load import load
from raftcache.config.ports import advertised, tls_of
from raftcache.config.settings import PORTS, TlsSection
from raftcache.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a", ["a", "a", "a"]),
        ("a, admin=b", ["a", "a", "b"]),
        ("a,admin = off , peer=b", ["a", "b", ""]),
        ("a, admin=OFF", ["a", "a", ""]),
        ("peer=a", ["", "a", ""]),
        ("/dc=1/a,b, admin=/dc=2/c", ["/dc=1/a,b", "/dc=1/a,b", "/dc=2/c"]),
    ],
)
def test_an_exception_changes_only_its_port(text: str, expected: list[str]) -> None:
    """A path may contain commas and equals signs."""
    assert expected == [tls_of(TlsSection(cert=text), port).cert for port in ("client", "peer", "admin")]


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("tls.cert", "a, grpc=b", "the valid ports are client, peer"),
        ("tls.cert", "a, redis-cluster=b", "does not apply to the port redis-cluster"),
        ("tls.cert", "peer=a, peer=b", "twice"),
        ("tls.cert", "a, peer=", "no value for the port peer"),
        ("tls.client_auth", "required, peer=off", "does not apply to the port peer"),
        ("tls.client_auth", "off, admin=require", "did you mean required"),
        ("tls.client_auth", "admin=off, required", "is not one of"),
        ("tls.cert", " , peer=a", "no value before its first comma"),
        ("tls.client_auth", ", admin=off", "no value before its first comma"),
        ("tls.client_auth", "admin=off", "must begin with the value for the other ports"),
        ("tls.client_auth", "redis=required", "must begin with the value for the other ports"),
        ("tls.client_auth", "", "is empty"),
    ],
)
def test_a_mistake_switches_nothing_off(name: str, text: str, words: str) -> None:
    """A value that may not mean what its author thinks is an error."""
    with pytest.raises(ConfigError, match=words):
        load(flags={name: text})


@pytest.mark.parametrize("host", ["n1.example", "[2001:db8::1]"])
def test_one_host_is_advertised_for_the_ports_beyond_loopback(host: str) -> None:
    """Each port keeps its number, unless its exception has another."""
    flags = {"listen.client": "0.0.0.0:7400", "listen.peer": "[::]:7401", "tls.insecure": True}
    listen = load(flags=flags | {"listen.advertise": f"{host}, client=proxy:1"}).listen
    assert ["proxy:1", f"{host}:7401", "127.0.0.1:7402", "", "", ""] == [advertised(listen, port) for port in PORTS]


def test_a_sentinel_port_needs_a_redis_port_that_clients_can_dial() -> None:
    """Without a Sentinel port nobody is told that address, so it may be a wildcard."""
    sentinel, wildcard = (
        {"listen.redis_sentinel": "127.0.0.1:26379"},
        {"listen.redis": "0.0.0.0:6379", "tls.insecure": True},
    )
    load(flags=wildcard)
    with pytest.raises(ConfigError, match="sends its clients there"):
        load(flags=sentinel)
    with pytest.raises(ConfigError, match=r"must specify a host for listen\.redis,"):
        load(flags=sentinel | wildcard)
