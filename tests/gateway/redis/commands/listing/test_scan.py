"""SCAN returns each key once, wherever the client takes its cursor and whatever other clients do."""

from collections.abc import Callable, Sequence
from itertools import count

import pytest

from raftcache.auth.roles import Privilege, Role
from raftcache.errors import Unavailable
from raftcache.gateway.redis.commands.listing import scan as scan_module
from raftcache.gateway.redis.rpcs import FIND_CURSOR
from raftcache.gateway.redis.state import scan_cursors
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of, tag_of
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire, opened, script
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import InProcessNode

KEYS = [b"session:%040d" % number for number in range(60)]
IN_SCRIPT = "return redis.call('scan', ARGV[2])"


def store(wire: Wire, keys: Sequence[bytes] = KEYS) -> None:
    assert b"OK" == wire.call([b"MSET", *[word for key in keys for word in (key, b"v")]])


def scan(
    wires: Sequence[Wire], cursor: bytes = b"0", *options: bytes, between: Callable[[int], object] = lambda turn: None
) -> list[bytes]:
    """Scans from `cursor` to the end, through each of `wires` in turn, and returns the keys in sorted order."""
    found: list[bytes] = []
    for turn in range(300):
        cursor, page = wires[turn % len(wires)].call([b"SCAN", cursor, b"COUNT", b"7", *options])
        found += page
        assert int(cursor) < 2**53
        if cursor == b"0":
            return sorted(found)
        between(turn)
    raise AssertionError("the scan does not end")


def restart(servers: RedisServers, node: InProcessNode) -> None:
    node.crash()
    servers.drop_timers(node)
    servers.tick()
    node.start()
    servers.attach(node)


@BOTH_KINDS
def test_the_first_call_returns_keys(kind: str) -> None:
    """The database has more keys than one call reads."""
    servers = RedisServers(1, kind=kind)
    wire = servers.connect(servers.nodes[1])
    store(wire)
    assert KEYS[:3] == wire.call("SCAN 0 COUNT 3")[1]


@pytest.mark.slow
@BOTH_KINDS
def test_each_call_may_go_to_another_node(kind: str) -> None:
    """That includes MATCH and TYPE."""
    servers = RedisServers(shards=3, kind=kind)
    wires = [servers.connect(node) for node in servers.nodes]
    store(wires[0], [*KEYS, b"a", b"z"])
    wires[0].call("SADD session:set x")
    asked = []
    servers.nodes.hold_calls = lambda call: bool(asked.append(call.kind))
    assert KEYS == scan(wires, b"0", b"MATCH", b"session:*", b"TYPE", b"string")
    assert FIND_CURSOR.number in asked


@pytest.mark.slow
@BOTH_KINDS
@pytest.mark.parametrize("returns", [True, False])
def test_a_scan_starts_again_if_the_node_of_its_cursor_is_lost(kind: str, returns: bool) -> None:
    """The node's next life issues cursors too, and the old one is none of those."""
    servers = RedisServers(kind=kind)
    lost = servers.nodes.lead()
    store(servers.connect(lost))
    cursor, _ = servers.connect(lost).call("SCAN 0 COUNT 5")
    other = servers.connect()
    if returns:
        restart(servers, lost)
        servers.connect(lost).call("SCAN 0 COUNT 30")
    else:
        lost.crash()
    assert KEYS == scan([other], cursor)


@pytest.mark.slow
def test_a_short_silence_of_its_node_does_not_restart_a_scan() -> None:
    """The other node asks again."""
    servers = RedisServers()
    first, second = [node for node in servers.nodes if not node.leads()]
    store(servers.connect(first))
    cursor, keys = servers.connect(first).call("SCAN 0 COUNT 5")
    wire = servers.connect(second)
    servers.nodes.hold_calls = lambda call: call.kind == FIND_CURSOR.number
    wire.send([b"SCAN", cursor, b"COUNT", b"999"])
    servers.nodes.run()
    servers.nodes.hold_calls = lambda call: False
    servers.nodes.held.pop().answer(Unavailable("the connection broke"))
    assert KEYS == keys + wire.replies(1)[0][1]


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_scan_starts_again_if_two_nodes_have_issued_its_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes whose ids end in the same bits can do that. Continuing at the other scan's position would skip keys."""
    monkeypatch.setattr(scan_cursors, "_prefix_of", lambda node: scan_cursors.MARKER << scan_cursors.NODE_BITS)
    monkeypatch.setattr(scan_cursors, "SERIALS_PER_MS", 0)
    servers = RedisServers()
    first, second, third = [servers.connect(node) for node in servers.nodes]
    store(first)
    cursor, _ = first.call("SCAN 0 COUNT 30")
    assert cursor == second.call("SCAN 0 COUNT 5")[0]
    assert KEYS == third.call([b"SCAN", cursor, b"COUNT", b"999"])[1]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("kind", "in_script"), [("pinned", False), ("sharded", False), ("pinned", True)])
def test_a_scan_ends_although_ascending_keys_are_created_ahead_of_it(
    kind: str, in_script: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database keeps its size, and between two calls it gains more keys than a call returns."""
    monkeypatch.setattr(scan_module, "PAGE_KEYS_MAX", 7)
    servers = RedisServers(1, kind=kind)
    wire, jobs = servers.connect(servers.nodes[1]), [b"job:%04d" % number for number in range(1000)]
    store(wire, [*jobs[:50], *KEYS])
    cursor, found = b"0", []
    for first in range(0, 900, 25):
        call = [*script(IN_SCRIPT), cursor] if in_script else [b"SCAN", cursor, b"COUNT", b"7"]
        cursor, page = wire.call(call)
        found += page
        if cursor == b"0":
            break
        store(wire, jobs[first + 50 : first + 75])
        wire.call([b"DEL", *jobs[first : first + 25]])
    assert (b"0", KEYS) == (cursor, [key for key in found if not key.startswith(b"job")])


@BOTH_KINDS
def test_a_key_that_is_replaced_at_once_does_not_count_as_new(kind: str) -> None:
    """No client could see it missing, so the scan must return it."""
    servers = RedisServers(1, kind=kind)
    wire, (first, second, third, fourth) = servers.connect(servers.nodes[1]), [b"{z}%d" % each for each in range(4)]
    store(wire, [*KEYS, first, second, third, fourth])

    def replace_keys(turn: int) -> None:
        if turn == 3:
            for command in ([b"MULTI"], [b"DEL", first], [b"HSET", first, b"f", b"v"], [b"EXEC"]):
                wire.call(command)
            for command in ([b"SADD", b"{z}new", b"m"], [b"SUNIONSTORE", second, b"{z}new"], [b"SET", third, b"w"]):
                wire.call(command)
            assert b"OK" == wire.call([b"RENAME", b"{z}new", fourth])

    assert [*KEYS, first, second, third, fourth] == scan([wire], between=replace_keys)


def test_the_keys_of_a_database_that_takes_the_place_of_another_do_not_count_as_new() -> None:
    """They have later revisions, but clients see the same keys before and after the swap."""
    servers = RedisServers(1, kind="pinned")
    wire, other = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[1])
    store(wire)
    other.call("SELECT 1")

    def swap(turn: int) -> None:
        if turn == 3:
            store(other)
            assert b"OK" == other.call("SWAPDB 0 1")

    assert KEYS == scan([wire], between=swap)


@pytest.mark.interpreted
def test_a_key_that_a_script_creates_before_it_begins_a_scan_is_not_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is committed only after the script has read its pages."""
    monkeypatch.setattr(scan_module, "PAGE_KEYS_MAX", 4)
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    store(wire)
    cursor, _ = wire.call(script("redis.call('set', 'z', 1) return redis.call('scan', redis.call('scan', 0)[1])"))
    assert [*KEYS[8:], b"z"] == scan([wire], cursor)


def test_a_scan_returns_the_keys_at_the_borders_of_its_shards() -> None:
    """They are in the first and the last slot of each."""
    servers, middle = RedisServers(1, shards=2, kind="sharded"), SLOT_COUNT // 2
    wire = servers.connect(servers.nodes[1])
    keys = [tag_of(slot) for slot in (0, middle - 1, middle, SLOT_COUNT - 1)]
    store(wire, keys)
    assert sorted(keys) == scan([wire])


@pytest.mark.slow
def test_a_cluster_client_gets_all_slots_after_its_node_has_restarted() -> None:
    """The slots with which it began are unknown then."""
    servers = RedisServers(shards=3, kind="sharded")
    store(servers.connect())
    cursor, _ = opened(servers, *servers.nodes)[0].call("SCAN 0 COUNT 1")
    restart(servers, servers.nodes[1])
    servers.nodes.lead()
    assert KEYS == scan(opened(servers, servers.nodes[1]), cursor)


@pytest.mark.slow
def test_the_masters_of_the_cluster_port_add_up_to_the_database() -> None:
    """A cursor that no master has issued is an error."""
    servers = RedisServers(shards=5, kind="sharded")
    store(servers.connect())
    wires = opened(servers, *servers.nodes)
    servers.until(lambda: all(each.services.topology.is_settled() for each in servers.by_node.values()))
    for wire in wires:
        wire.call("DBSIZE")  # This takes the one CLUSTERDOWN.
    assert KEYS == sorted(key for wire in wires for key in scan([wire]))
    assert "invalid cursor" in wires[0].call("SCAN 12345")


@pytest.mark.slow
def test_a_scan_repeats_no_key_when_its_shard_is_split_again_and_again() -> None:
    """The second split divides the children whose pages the scan is merging."""
    servers = SplitServers(kind="sharded")
    wires = [servers.connect(servers.nodes[number]) for number in (1, 3)]
    store(wires[0])

    def split(turn: int) -> None:
        for shard in list(servers.nodes[1].engine.registry.owners) if turn in (1, 3) else []:
            servers.split(shard)

    assert KEYS == scan(wires, between=split)


@pytest.mark.interpreted
@pytest.mark.parametrize("reconnects", [False, True])
def test_a_scan_outlasts_any_number_of_abandoned_ones(reconnects: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between two of its calls, the same user abandons more scans at different keys than the table holds."""
    monkeypatch.setattr(scan_cursors, "TABLE_BYTES_MAX", 5 * scan_cursors.ENTRY_BYTES)
    monkeypatch.setattr(scan_cursors, "OTHER_HOLDERS_MAX", 2)
    servers = RedisServers(1)
    wire, other = servers.connect(servers.nodes[1]), servers.connect(servers.nodes[1])
    store(wire, KEYS[:20])
    wire.call("SELECT 1")
    store(wire, KEYS[30:])
    abandoned = []

    def abandon(turn: int) -> None:
        for number in range(1, 16):
            client = servers.connect(servers.nodes[1]) if reconnects else other
            abandoned.append(client.call(f"SCAN 0 COUNT {number}")[0])
            if reconnects:
                client.close()

    assert KEYS[30:] == scan([wire], between=abandon)
    assert "invalid cursor" in other.call([b"SCAN", abandoned[0]])
    assert len(servers.by_node[servers.nodes[1]].services.scan_cursors.table) < 15


@pytest.mark.slow
def test_a_cursor_is_worth_nothing_to_another_user() -> None:
    """Neither its own node nor another accepts it, and the attempt does not disturb the scan."""
    servers = SecuredServers(3, kind="pinned")
    root = servers.signed_in("root")
    store(root)
    cursor, keys = root.call("SCAN 0 COUNT 5")
    ada = servers.signed_in("ada", prefix_role(b"s"), Role(privileges=(Privilege.SCRIPTS,)))
    assert "invalid cursor" in ada.call([b"SCAN", cursor])
    assert "invalid cursor" in ada.call([*script(IN_SCRIPT), cursor])
    assert KEYS == keys + scan([root], cursor)


@pytest.mark.interpreted
def test_a_user_with_several_prefixes_scans_only_those(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of the prefixes, as from an old backup, differ only beyond the bytes by which keys are ordered."""
    monkeypatch.setattr("raftcache.auth.roles.PREFIX_BYTES_MAX", 999)
    servers, long = SecuredServers(shards=2), b"l" * 460
    own = sorted(prefix + b"%d" % number for prefix in (b"a", long + b"1", long + b"3", b"\xff") for number in range(9))
    store(servers.signed_in("root"), [*own, b"b", long + b"2", long, b"m"])
    wire = servers.signed_in("ada", *[prefix_role(each) for each in (b"a", long + b"1", long + b"3", b"\xff")])
    assert own == scan([wire])
    assert own[11:12] == scan([wire], b"0", b"MATCH", long + b"12*")


@pytest.mark.interpreted
@pytest.mark.slow
def test_scripts_and_plain_calls_continue_each_others_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """The plain calls go to a follower, and the leader changes."""
    monkeypatch.setattr(scan_module, "PAGE_KEYS_MAX", 4)
    servers = RedisServers(kind="pinned")
    wire = servers.connect()
    store(wire)
    cursor, found = b"0", []
    for turn in count():
        cursor, page = wire.call([b"SCAN", cursor] if turn % 3 == 2 else [*script(IN_SCRIPT), cursor])
        found += page
        if cursor == b"0":
            break
        if turn == 3:
            servers.nodes.make_leader(next(node for node in servers.nodes if not node.leads()))
    assert KEYS == found


@pytest.mark.interpreted
def test_the_pages_of_a_script_include_the_keys_that_it_has_created(monkeypatch: pytest.MonkeyPatch) -> None:
    """They lie before, between and after the stored keys, and fill several pages in a row."""
    monkeypatch.setattr(scan_module, "PAGE_KEYS_MAX", 4)
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    store(wire, [b"k%d" % number for number in range(20, 40, 2)])
    source = """
        for n = 10, 49 do if n < 30 or n > 39 then redis.call('set', 'k' .. n, 1) end end
        local cursor, pages = 0, {}
        repeat
            local page = redis.call('scan', cursor)
            cursor, pages[#pages + 1] = tostring(tonumber(page[1])), page[2]
        until cursor == '0'
        return pages"""
    pages = wire.call(script(source))
    expected = [b"k%d" % number for number in [*range(10, 30), *range(30, 40, 2), *range(40, 50)]]
    assert (expected, 4) == ([key for page in pages for key in page], max(map(len, pages)))


def test_the_keys_of_a_slot_are_found() -> None:
    """They lie among the keys of other slots."""
    servers = RedisServers(1, kind="sharded")
    (wire,) = opened(servers, servers.nodes[1])
    tagged, slot = [b"a{t}", b"session:1{t}", b"z{t}"], slot_of(b"t")
    store(servers.connect(servers.nodes[1]), KEYS + tagged)
    assert [3, tagged[:2]] == wire.pipeline(f"CLUSTER COUNTKEYSINSLOT {slot}", f"CLUSTER GETKEYSINSLOT {slot} 2")


def test_a_number_that_no_node_could_have_issued_starts_a_scan() -> None:
    """Redis accepts any number as a cursor, too."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    store(wire)
    assert KEYS == scan([wire], b"12345")
