"""The rules between settings."""

from dataclasses import fields

import pytest

from raftcache.config.load import load
from raftcache.config.ports import advertised
from raftcache.config.settings import CLIENT_PORTS, PORTS, Config, LimitsSection, setting_of
from raftcache.config.validation import violations
from raftcache.errors import ConfigError
from raftcache.statemachine.model.limits import CEILINGS

TLS = {"tls.cert": "a.pem", "tls.key": "a.key", "tls.ca": "ca.pem"}
LOOPBACK = ("127.0.0.1:7500", "127.9.9.9:7500", "[::1]:7500", "localhost:7500")
ELSEWHERE = ("10.0.0.1:7500", "[2001:db8::1]:7500", "localhost.example:7500")


def test_the_defaults_break_no_rule() -> None:
    """The default settings pass all rules together."""
    assert [] == list(violations(Config()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "path"),
    [
        ({"raft.heartbeat_ticks": 3}, "raft.election_timeout_ticks"),
        ({"raft.election_timeout_ticks": 5}, "raft.election_timeout_ticks"),
        ({"limits.value_bytes_max": "5MiB", "limits.batch_bytes_max": "4MiB"}, "limits.batch_bytes_max"),
        ({"limits.transaction_bytes_max": "8MiB", "limits.batch_bytes_max": "4MiB"}, "limits.batch_bytes_max"),
        ({"limits.batch_bytes_max": "20MiB"}, "limits.frame_bytes_max"),
        ({"raft.append_bytes_max": "8MiB", "limits.frame_bytes_max": "8MiB"}, "limits.frame_bytes_max"),
        ({"storage.log_bytes_max": "64MiB"}, "storage.log_bytes_max"),
        ({"storage.log_bytes_per_checkpoint": "2GiB"}, "storage.log_bytes_max"),
        ({"storage.shard_bytes_max": "1GiB"}, "storage.shard_bytes_max"),
        ({"storage.memtable_bytes": "65MiB", "limits.memory_bytes_max": "256MiB"}, "limits.memory_bytes_max"),
        (
            {"storage.memtable_bytes": "256MiB", "limits.memory_bytes_max": "1GiB", "node.processes": 2},
            "node.processes",
        ),
        ({"raft.inflight_bytes_max": "512KiB"}, "raft.inflight_bytes_max"),
        ({"raft.uncommitted_bytes_max": "2MiB"}, "raft.uncommitted_bytes_max"),
        ({"limits.session_reply_bytes_total_max": "512KiB"}, "limits.session_reply_bytes_total_max"),
        ({"listen.peer": "127.0.0.1:7400"}, "listen.peer"),
        ({"node.name": "caf\udce9"}, "node.name"),
        ({"listen.client": ""}, "listen.client"),
        ({"listen.client": "0.0.0.0:7400", "tls.insecure": True}, "listen.advertise"),
        ({"listen.admin": "[::]:7402"}, "listen.advertise"),
        ({"listen.advertise": "peer=0.0.0.0:7401"}, "listen.advertise"),
        ({"listen.advertise": "n1:7400"}, "listen.advertise"),
        ({"listen.advertise": "peer=n1:port", "node.processes": 2}, "listen.advertise"),
        ({"listen.advertise": "peer=n1", "listen.peer": "127.0.0.1:0"}, "listen.advertise"),
        ({"listen.advertise": "client=n1:65530", "node.processes": 2}, "node.processes"),
        ({"tls.cert": "a.pem"}, "tls.key"),
        ({"tls.ca": "a.pem"}, "tls.ca"),
        ({"tls.key": "a.key"}, "tls.key"),
        ({"tls.client_auth": "required"}, "tls.client_auth"),
        (TLS | {"tls.ca": "off"}, "tls.ca"),
        (TLS | {"tls.ca": "peer=ca.pem", "tls.client_auth": "required"}, "tls.ca"),
        (TLS | {"tls.ca": "clients.pem, peer=ca.pem"}, "tls.ca"),
        (TLS | {"tls.cert": "a.pem, admin=off", "tls.client_auth": "off, admin=required"}, "tls.client_auth"),
        (TLS | {"tls.cert": "peer=a.pem", "tls.client_auth": "required"}, "tls.client_auth"),
        (TLS | {"tls.client_auth": "optional", "grpc.server": "grpcio"}, "tls.client_auth"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(flags: dict[str, object], path: str) -> None:
    """Limits that contradict each other are refused, with a message that names the setting to change."""
    with pytest.raises(ConfigError) as caught:
        load(flags=flags)
    assert path == caught.value.metadata["path"]
    assert caught.value.message.startswith(f"{path}: ")


def listening(port: str, address: str) -> dict[str, object]:
    """Returns the flags that open `port` at `address`. A Sentinel port needs a Redis port."""
    return {"listen.redis": "127.0.0.1:6379"} | {f"listen.{port}": address}


@pytest.mark.parametrize("port", PORTS)
def test_a_port_beyond_loopback_needs_tls_or_the_word_insecure(port: str) -> None:
    """The default must not put anybody's data on a network, and neither must access control without TLS."""
    for address in LOOPBACK:
        load(flags=listening(port, address))
    for address in ELSEWHERE:
        for more in (
            {},
            {"auth.required": True},
            TLS | {"tls.cert": f"a.pem, {port}=off", "tls.client_auth": "required"},
        ):
            with pytest.raises(ConfigError, match=r"is not a loopback address.*tls\.cert"):
                load(flags=listening(port, address) | more)
        load(flags=listening(port, address) | {"tls.insecure": True})
        load(flags=listening(port, address) | {"tls.client_auth": "required", **TLS})


@pytest.mark.parametrize("port", CLIENT_PORTS)
def test_a_port_beyond_loopback_is_not_open_to_strangers(port: str) -> None:
    """TLS is not enough: a port that requires no client certificate needs `auth.required`, or `tls.insecure`."""
    listen, mode = listening(port, "192.0.2.1:7000") | TLS, "tls.client_auth"
    for opened in ({}, {mode: "optional"}, {mode: f"required, {port}=off"}):
        with pytest.raises(ConfigError, match=rf"listen\.{port}: .*auth\.required = true.*{mode} = required"):
            load(flags=listen | opened)
        load(flags=listen | opened | {"auth.required": True})
        load(flags=listen | opened | {"tls.insecure": True})
    load(flags=listen | {mode: f"off, {port}=required"})


def test_passwords_without_tls_leave_no_way_around_them() -> None:
    """`tls.insecure` allows plain client ports with `auth.required`, but not a plain peer port, which may do anything."""
    trusted = {"listen.client": "192.0.2.1:7400", "tls.insecure": True, "auth.required": True}
    load(flags=trusted)
    with pytest.raises(ConfigError, match=r"listen\.peer: .*bypass auth\.required"):
        load(flags=trusted | {"listen.peer": "192.0.2.1:7401"})
    with pytest.raises(ConfigError, match="provides no protection"):
        load(flags=trusted | {"auth.required": False, "auth.bootstrap_token_file": "token"})


def test_free_ports_may_be_asked_for_on_all_three_listeners() -> None:
    """Port 0 on several listeners does not count as a port conflict."""
    load(flags={f"listen.{name}": "127.0.0.1:0" for name in ("client", "peer", "admin")})


def test_no_limit_can_exceed_its_ceiling() -> None:
    """The highest allowed value of a limit is the one that the state machine checks when it applies a command."""
    for item in fields(LimitsSection):
        if item.name in ("key_bytes_max", "value_bytes_max", "transaction_operations_max"):
            assert getattr(CEILINGS, item.name) == setting_of(item).hi, item.name


def test_advertised_addresses_default_to_the_listeners() -> None:
    """Advertised addresses default to the listeners' addresses, so one machine needs no second setting."""
    listen = Config().listen
    assert listen.client == advertised(listen, "client")


@pytest.mark.parametrize("port", ["redis", "redis_cluster"])
def test_a_redis_port_beside_a_secured_client_port_is_plain_only_on_request(port: str) -> None:
    """`client=` reads as if it covered all clients, and a plain Redis port would serve the same cluster to anybody."""
    flags = TLS | {f"listen.{port}": "127.0.0.1:7000", "tls.client_auth": "required"}
    with pytest.raises(ConfigError, match=f"{port}=off"):
        load(flags=flags | {"tls.cert": "client=a.pem"})
    for cert in (f"client=a.pem, {port}=off", f"client=a.pem, {port}=a.pem", "b.pem, client=a.pem"):
        load(flags=flags | {"tls.cert": cert})
