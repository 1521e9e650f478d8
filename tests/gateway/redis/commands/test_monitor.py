"""MONITOR."""

import re

import pytest

from raftcache.gateway.redis.state.monitors import RECORDED_BYTES_MAX
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire


def lines_of(monitor: Wire, count: int) -> list[str]:
    """Returns the next lines without their times, and with `A` for the address of the tests' clients."""
    matches = [re.fullmatch(rb"\d{10}\.\d{6} (.*)", line) for line in monitor.replies(count)]
    return [match[1].decode().replace("127.0.0.1:50000", "A") for match in matches]


def is_recording(servers: RedisServers) -> bool:
    return any(server.services.monitors.recordings for server in servers.by_node.values())


@pytest.mark.slow
def test_monitor_shows_the_commands_of_all_nodes_until_it_is_reset() -> None:
    """The lines are those of Redis. Secrets, refused and administrative commands are left out."""
    servers = RedisServers()
    monitor, *others = [servers.connect(node) for node in servers.nodes]
    assert (False, b"OK") == (is_recording(servers), monitor.call("MONITOR"))
    others[0].pipeline([b"set", b'"\\\n\a\x7f\xff', b""], "AUTH me secret", "GET", "SECRET", "SLOWLOG LEN")
    servers.tick()
    others[1].pipeline("MULTI", "SELECT 1", [b"SET", b"k", b"v" * 5000], "EXEC")
    assert [
        r'[0 A] "set" "\"\\\n\a\x7f\xff" ""',
        '[0 A] "AUTH" "(redacted)" "(redacted)"',
        '[0 A] "MULTI"',
        '[1 A] "SELECT" "1"',
        f'[1 A] "SET" "k" "{"v" * 128}... (4872 more bytes)"',
    ] == lines_of(monitor, 6)[:5]
    others[1].call([b"EVAL", b"redis.call('del',1)", b"0"])
    assert {'[1 A] "EVAL" "redis.call(\'del\',1)" "0"', '[1 lua] "del" "1"'} == set(lines_of(monitor, 2))
    others[1].call([b"EVAL", b"redis.call('set',1,('v'):rep(5000))", b"0"])
    assert f'[1 lua] "set" "1" "{"v" * 128}... (4872 more bytes)"' in lines_of(monitor, 2)
    assert b"RESET" == monitor.call("RESET")
    wires = [monitor, *others]
    servers.until(lambda: [b"PONG"] * 3 == [each.call("PING") for each in wires] and not is_recording(servers))


def test_a_monitor_that_loses_its_privilege_gets_no_further_line() -> None:
    """Its credentials are still valid."""
    servers = SecuredServers()
    monitor, other = servers.signed_in("root", "admin"), servers.signed_in("second", "admin")
    servers.signed_in("reader", "readonly")
    monitor.pipeline("MONITOR", [b"AUTH", servers.auth.tokens["reader"]])
    other.call("SET hidden 1")
    servers.until(lambda: monitor.closed)
    assert (False, [("root", "redis.monitor", "ok")]) == (b"hidden" in monitor.received, servers.audited("change")[1:])


def test_a_monitor_gets_no_line_until_its_rights_are_known_after_a_pause() -> None:
    """They may have been revoked while the process stood still."""
    servers = SecuredServers()
    monitor, other = servers.signed_in("root", "admin"), servers.signed_in("second", "admin")
    monitor.call("MONITOR")
    other.call("SET late 1")
    servers.authorizer.hold_from(1)
    for _ in range(3):
        servers.tick()
    assert b"late" not in monitor.received
    servers.authorizer.hold_from(0)
    servers.authorizer.tick()
    servers.until(lambda: b"late" in monitor.received)


@pytest.mark.slow
def test_a_monitor_outlives_a_node_and_its_buffers_are_bounded() -> None:
    """A node says how many lines it has dropped, and a monitor that does not read is disconnected."""
    servers = RedisServers()
    monitor, other, _ = [servers.connect(node) for node in servers.nodes]
    monitor.call("MONITOR")
    servers.nodes[3].crash()
    other.pipeline(*[[b"ECHO", bytes(3000)]] * 100)
    kept = RECORDED_BYTES_MAX // 12_050
    assert (
        f'[0 node:{servers.nodes[2].node}] "({100 - kept} commands are not shown)"' == lines_of(monitor, kept + 1)[-1]
    )
    monitor.get_write_buffer_size = lambda: 33 << 20
    servers.until(lambda: monitor.closed)
