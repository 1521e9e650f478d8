"""The options of CLIENT TRACKING, its limits, and what it tells which user."""

import socket
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftcache.gateway.redis.commands.tracking import PREFIXES_MAX, _merge_prefixes
from raftcache.gateway.redis.state.pubsub.subscriptions import BACKLOG_BYTES_MAX
from raftcache.gateway.redis.tracking.client import MESSAGE_BYTES_MAX
from raftcache.gateway.redis.tracking.tracker import LONG_KEY_BYTES
from raftcache.redis.runtime.command_table import STEP_ARGUMENTS_MAX
from raftcache.redis.runtime.pacing import run_at_once
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_comparison import Comparison
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, SecuredServers, Wire
from tests.framework.gateway.tracking import CachingWire

SUBCOMMANDS = """
TRACKING;TRACKING x;TRACKING ON x;TRACKING ON PREFIX;TRACKING ON PREFIX a;TRACKING ON REDIRECT x;CACHING YES
TRACKING ON REDIRECT 0;TRACKING ON REDIRECT 999;TRACKING ON OPTIN OPTOUT;TRACKING ON BCAST OPTIN;TRACKING OFF BCAST
TRACKING on noloop;CACHING YES;CACHING NO;CACHING x;TRACKING ON BCAST;TRACKING ON OPTIN;TRACKING ON OPTOUT;CACHING yes
TRACKING ON OPTOUT;CACHING YES;CACHING NO
TRACKING ON BCAST PREFIX a PREFIX ab;TRACKING ON BCAST PREFIX b PREFIX a;TRACKING ON BCAST PREFIX bc;TRACKING ON
TRACKING ON BCAST PREFIX c;TRACKING ON BCAST NOLOOP;TRACKING ON BCAST;TRACKING ON BCAST PREFIX d
TRACKING ON BCAST PREFIX ac PREFIX x PREFIX ab PREFIX a;TRACKING ON BCAST PREFIX b PREFIX a PREFIX a PREFIX bc
""".strip().splitlines()
NO_SUCH_CLIENT = "ERR The client ID you want redirect to does not exist"


def reader_and_writer(options: str = "", **settings: int) -> tuple[CachingWire, Wire]:
    """Returns a client that tracks with `options` and a plain client, both of a new single node."""
    servers = RedisServers(1, settings=replace(LONG_DEADLINE, **settings))
    return CachingWire(servers.connect(servers.nodes[1]), options), servers.connect(servers.nodes[1])


def test_replies_are_those_of_redis(redis: socket.socket) -> None:
    """The same mistakes get the same errors, and leave the same state."""
    both = Comparison(redis)
    for protocol in (2, 3):
        both.replies(f"HELLO {protocol}")
        for line in SUBCOMMANDS:
            for each in [*line.split(";"), "TRACKING OFF"]:
                both.check(f"CLIENT {each}", "CLIENT TRACKINGINFO", "CLIENT GETREDIR")
    both.check("CLIENT TRACKING ON", "RESET", "CLIENT TRACKINGINFO")


def test_client_caching_applies_to_the_next_command_or_transaction() -> None:
    """OPTIN tracks exactly the reads that OPTOUT leaves out."""
    for options, answer, expected in (("OPTIN", "YES", b"bde"), ("OPTOUT", "NO", b"acf")):
        reader, writer = reader_and_writer(options)
        caching = f"CLIENT CACHING {answer}"
        reader.wire.send("GET a", caching, "GET b", "GET c", caching, "MULTI", "GET d", "GET e", "EXEC", "GET f")
        assert [] == reader.take()
        writer.call("MSET a 1 b 1 c 1 d 1 e 1 f 1")
        assert expected == b"".join(sorted(reader.take()))


def test_bcast_reports_its_prefixes_in_all_databases() -> None:
    """The first changes of a new database may be missed, so it causes a null invalidation."""
    reader, writer = reader_and_writer("BCAST PREFIX a PREFIX b")
    writer.call("MSET a1 1 b1 1 c1 1")
    assert [b"a1", b"b1"] == sorted(reader.take())
    writer.pipeline("SELECT 1", "GET a")
    assert [None] == reader.take()
    writer.call("SET a2 1")
    assert [b"a2"] == reader.take()
    assert b" flags=tB " in writer.call("CLIENT LIST")
    assert {b"tracking_clients:1", b"tracking_total_prefixes:2"} <= set(writer.call("INFO").split())


@pytest.mark.slow
def test_noloop_hides_only_the_sets_of_the_client_itself() -> None:
    """The same value from another client is reported, also after an own SET that had no effect."""
    for options in ("NOLOOP", "NOLOOP BCAST"):
        reader, writer = reader_and_writer(options)
        reader.call("GET k", "SET k 1", "MSET k 2", "SET k 3 EX 900")
        assert [] == reader.take()
        writer.call("SET k 3")
        assert [b"k"] == reader.take()
        reader.call("SET k 4 EX 0", "GET k")
        reader.take()
        writer.call("SET k 4")
        assert [b"k"] == reader.take()


@pytest.mark.slow
def test_noloop_forgets_a_value_once_the_key_is_read_again() -> None:
    """The client's copy is then what it has read, so a return to its own earlier value is a change."""
    servers = RedisServers()
    reader, writer = CachingWire(servers.connect(), "NOLOOP"), servers.connect(servers.nodes.lead())
    reader.call("SET k own")
    writer.call("SET k other")
    reader.call("GET k")
    writer.call("SET k own")
    assert [b"k"] == reader.take()


def test_reads_that_cannot_be_tracked_are_invalidated_at_once() -> None:
    """A pattern of SORT_RO reads keys that it does not name, and a blocking read may be overtaken by an invalidation."""
    reader, writer = reader_and_writer()
    writer.call("XADD s 1-1 a b")
    reader.call("SORT_RO k BY w*", "XREAD BLOCK 0 STREAMS s 0")
    assert [b"k", b"s"] == reader.take(0)


@pytest.mark.slow
def test_a_resp2_subscriber_gets_redirected_invalidations() -> None:
    """Only its own node knows its id, and the tracking client is told when it has gone."""
    servers = RedisServers()
    subscriber, writer = servers.connect(), servers.connect(servers.nodes.lead())
    number, _ = subscriber.pipeline("CLIENT ID", "SUBSCRIBE __redis__:invalidate")
    stranger = servers.connect([each for each in servers.nodes if not each.leads()][1])
    assert NO_SUCH_CLIENT == stranger.call(f"CLIENT TRACKING ON REDIRECT {number}")
    reader = servers.connect()
    reader.pipeline(f"CLIENT TRACKING ON REDIRECT {number}", "GET k")
    for command, keys in (("SET k 1", [b"k"]), ("FLUSHDB", None)):
        writer.call(command)
        assert [[b"message", b"__redis__:invalidate", keys]] == subscriber.replies(1)
    reader.pipeline("HELLO 3", "GET k")
    subscriber.close()
    writer.call("SET k 2")
    assert [[b"tracking-redir-broken", number]] == reader.replies(1)
    assert {b"flags=tR", b"redir=%d" % number} <= set(reader.call("CLIENT INFO").split())


def test_a_receiver_is_gone_after_quit_although_its_socket_lingers() -> None:
    """The tracking client is told, and neither REDIRECT, PUBLISH nor CLIENT LIST finds the receiver."""
    servers = RedisServers(1)
    receiver, reader, writer = (servers.connect(servers.nodes[1]) for _ in range(3))
    receiver.can_write_eof, receiver.write_eof = lambda: True, lambda: None
    number, _ = receiver.pipeline("CLIENT ID", "SUBSCRIBE __redis__:invalidate")
    reader.pipeline("HELLO 3", f"CLIENT TRACKING ON REDIRECT {number}", "GET k")
    receiver.call("QUIT")
    asked = f"CLIENT TRACKING ON REDIRECT {number}", "PUBLISH __redis__:invalidate x", f"CLIENT LIST ID {number}"
    assert [NO_SUCH_CLIENT, 0, b"", b"OK"] == writer.pipeline(*asked, "SET k 1")
    assert ([[b"tracking-redir-broken", number]], False) == (reader.replies(1), receiver.closed)


def test_a_user_learns_only_of_keys_that_it_may_read() -> None:
    """A change of its own rights drops its copies, and a change of other users does not."""
    servers = SecuredServers()
    root, reader = servers.signed_in("root"), CachingWire(servers.signed_in("ada", prefix_role(b"a")))
    broadcast = CachingWire(servers.signed_in("ada"), "BCAST")
    reader.call("GET a1", "GET a2", "GET b1")
    servers.signed_in("eve", prefix_role(b"e"))
    root.call("MSET a1 1 b1 1")
    assert [[b"a1"], [b"a1"]] == [reader.take(), broadcast.take(0)]
    servers.auth.set_roles("ada", prefix_role(b"b"))
    assert [[None], [None]] == [reader.take(), broadcast.take(0)]
    root.call("MSET a2 1 b1 2")
    assert [[], [b"b1"]] == [reader.take(), broadcast.take(0)]


def test_invalidations_are_not_redirected_to_another_user() -> None:
    """That includes a receiver which signs in as another user later."""
    servers = SecuredServers()
    root, receiver = servers.signed_in("root"), CachingWire(servers.signed_in("root"))
    redirect = f"CLIENT TRACKING ON BCAST REDIRECT {receiver.call('CLIENT TRACKING OFF', 'CLIENT ID')}"
    assert NO_SUCH_CLIENT == servers.signed_in("eve", prefix_role(b"e")).call(redirect)
    assert b"OK" == servers.signed_in("root").call(redirect)
    root.call("SET k 1")
    assert [b"k"] == receiver.take()
    receiver.call([b"AUTH", servers.auth.tokens["eve"]])
    root.call("MSET k 2 e 2")
    assert [] == receiver.take()


def test_the_table_is_bounded_and_ends_with_the_last_client() -> None:
    """The least recently read key is invalidated, and nothing is left of tracking afterwards."""
    reader, writer = reader_and_writer(tracking_bytes_max=1700)
    servers, client = writer.servers, reader.wire.connection.client
    reader.call("SET a 1 EX 900", "GET a", "GET b", "GET a", "GET c")
    assert [b"b"] == reader.take()
    assert {b"tracking_total_keys:2", b"tracking_total_items:2"} <= set(writer.call("INFO stats").split())
    reader.wire.close()
    servers.until(lambda: not client.tracker._checking)
    assert (0, 0, {}) == (client.held_bytes, client.tracker.table.held_bytes, client.tracker.table._expiring)
    assert {} == servers.nodes[1].engine.core.watches.watchers


def test_messages_are_bounded() -> None:
    """Too many keys at once become a null invalidation, and a client that reads nothing is disconnected."""
    reader, writer = reader_and_writer("BCAST")
    tracking = reader.wire.connection.client.tracking
    for number in range(10):
        tracking.invalidate(("redis-0", bytes([number]) * (MESSAGE_BYTES_MAX // 8)))
    assert [None] == reader.take()
    assert "may track at most 128 prefixes" in writer.call("CLIENT TRACKING ON BCAST" + " PREFIX a" * 129)
    reader.wire.get_write_buffer_size = lambda: BACKLOG_BYTES_MAX + 1
    assert b"OK" == writer.call("SET k 1")
    writer.servers.until(lambda: reader.wire.closed)


class CountingBytes(bytes):
    """A key or prefix that counts how often it is compared with prefixes."""

    comparisons = 0

    def startswith(self, prefixes: bytes | tuple[bytes, ...]) -> bool:
        self.comparisons += 1
        return super().startswith(prefixes)


def test_the_check_for_overlaps_compares_each_prefix_once() -> None:
    """Comparing all pairs would take milliseconds."""
    prefixes = tuple(CountingBytes(b"%03d" % number) for number in range(PREFIXES_MAX))
    assert prefixes == _merge_prefixes(prefixes[::2], existing=prefixes[1::2])
    assert 1 == max(each.comparisons for each in prefixes)


def test_idle_bcast_clients_add_no_work_for_each_change() -> None:
    """They have no right in the database, a null invalidation queued, or the prefixes and rights of another client."""
    servers = SecuredServers()
    reader = CachingWire(servers.signed_in("ada", prefix_role(b"a")), "BCAST")

    def comparisons() -> int:
        key = CountingBytes(b"k")
        run_at_once(reader.wire.connection.client.tracker._on_changes("redis-0", [SimpleNamespace(key=key)]))
        return key.comparisons

    alone = comparisons()
    CachingWire(servers.signed_in("eve", prefix_role(b"", namespace="redis-1")), "BCAST")
    CachingWire(servers.signed_in("ada"), "BCAST")
    CachingWire(servers.signed_in("root"), "BCAST").wire.connection.client.tracking.invalidate_all()
    assert 0 < alone == comparisons()


def test_a_full_table_evicts_the_keys_of_the_largest_user() -> None:
    """Another user keeps its older keys, including one that both have read."""
    servers = SecuredServers(settings=replace(LONG_DEADLINE, tracking_bytes_max=5000))
    small, large = (CachingWire(servers.signed_in(user, prefix_role(b""))) for user in ("ada", "eve"))
    small.call("MGET a b")
    large.call("MGET b c d e f g")
    assert [[], [b"b", b"c"]] == [small.take(), large.take(0)]
    large.call("SET b 1")
    assert [[b"b"], []] == [small.take(), large.take(0)]


@pytest.mark.slow
def test_huge_reads_are_invalidated_instead_of_tracked() -> None:
    """They evict nothing, not even the keys of the same user."""
    reader, other = reader_and_writer(tracking_bytes_max=1700)
    huge, long_key = CachingWire(other), bytes(LONG_KEY_BYTES + 1)
    reader.call("GET k")
    huge.call([b"GET", long_key])
    assert [[], [long_key]] == [reader.take(), huge.take(0)]
    huge.call("EXISTS a b" + " c" * STEP_ARGUMENTS_MAX)
    assert ([], {b"a", b"b", b"c"}) == (reader.take(), set(huge.take(0)))
