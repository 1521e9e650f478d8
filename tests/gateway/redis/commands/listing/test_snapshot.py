"""In a pinned database, KEYS, DBSIZE and RANDOMKEY describe one moment, whatever happens between their pages."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import Mock

import pytest

from raftcache.errors import Compacted, Overloaded, RaftCacheError, Unavailable
from raftcache.gateway.fanout import Fanout
from raftcache.gateway.redis.commands.listing import keys as keys_module
from raftcache.gateway.redis.commands.listing import pages, snapshot
from raftcache.shard.request import Reply
from tests.framework.auth import prefix_role
from tests.framework.gateway.blocked_clients import pass_ticks
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire

pytestmark = pytest.mark.interpreted

FILLERS = [b"m:%d" % number for number in range(10)]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (keys_module, pages):
        monkeypatch.setattr(module, "PAGE_KEYS_MAX", 4)


@contextmanager
def held_rounds(wire: Wire) -> Iterator[list[Callable[[], None]]]:
    """Stops the commands of `wire` after each of their reads. Each item of the list continues one."""
    held: list[Callable[[], None]] = []
    deliver = Fanout.deliver

    def hold(fanout: Fanout, replies: list[Reply]) -> None:
        if getattr(fanout._policy, "_client", None) is wire.connection.client:
            held.append(lambda: deliver(fanout, replies))
        else:
            deliver(fanout, replies)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Fanout, "deliver", hold)
        yield held


def interleaved(wire: Wire, command: str, between: Callable[[int], object]) -> object:
    """Returns the reply to `command`, and calls `between` with the number of each of its reads when that is done."""
    servers, number = wire.servers, 0
    with held_rounds(wire) as held:
        wire.send(command)
        while True:
            servers.until(lambda: bool(held or wire.unread))
            if not held:
                break
            between(number)
            number += 1
            held.pop()()
    assert not any(node.engine.core.watches.watchers for node in servers.nodes if node.server is not None)
    reply = wire.replies(1)[0]
    assert 0 == wire.connection.client.held_bytes
    return reply


def filled(wire: Wire) -> Wire:
    wire.pipeline(*[[b"SET", key, b"v"] for key in FILLERS])
    return wire


@pytest.mark.parametrize(("old", "new"), [("a:job", "z:job"), ("z:job", "a:job")])
def test_a_key_that_is_renamed_between_two_pages_is_listed_once(old: str, new: str) -> None:
    """It moves to a page that has been read, or away from one."""
    servers = RedisServers(1, kind="pinned")
    wire, writer = servers.connect(servers.nodes[1]), filled(servers.connect(servers.nodes[1]))
    writer.call(f"SET {old} v")
    assert [new.encode()] == interleaved(wire, "KEYS *:job", lambda at: at or writer.call(f"RENAME {old} {new}"))


@pytest.mark.parametrize("error", [Compacted, Overloaded, Unavailable])
def test_keys_returns_no_list_that_its_watcher_has_not_corrected(error: type[RaftCacheError]) -> None:
    """The command starts again after an outage, and fails if the writes have outrun the watcher."""
    servers = RedisServers(1, kind="pinned")
    wire, writer = servers.connect(servers.nodes[1]), filled(servers.connect(servers.nodes[1]))
    hub = servers.nodes[1].engine.core.watches
    writer.pipeline("SET z:job v", *[f"SET n:{number} v" for number in range(8)])

    def between(at: int) -> None:
        if at == 0:
            writer.call("SET other v")
        elif at == 2:
            (watcher,) = hub.watchers
            hub.end(watcher, error("the watcher has ended"))
            writer.call("RENAME z:job a:job")

    reply = interleaved(wire, "KEYS *:job", between)
    assert [b"a:job"] == reply if error is Unavailable else str(reply).startswith("TRYAGAIN this node could not")


def test_keys_fails_if_its_node_has_too_many_watchers(monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs a watcher only if a key changes between two pages."""
    servers = RedisServers(1, kind="pinned")
    wire, writer = servers.connect(servers.nodes[1]), filled(servers.connect(servers.nodes[1]))
    writer.call("SET z:job v")
    monkeypatch.setattr(servers.nodes[1].engine.core.watches, "open", Mock(side_effect=Overloaded("too many watchers")))
    assert [b"z:job"] == wire.call("KEYS *:job")
    assert "TRYAGAIN" in str(interleaved(wire, "KEYS *:job", lambda at: at or writer.call("RENAME z:job a:job")))


@pytest.mark.slow
@pytest.mark.parametrize("held_bytes_max", [1, snapshot.HELD_BYTES_MAX])
@pytest.mark.parametrize("forwards", [False, True])
def test_keys_under_constant_writes_returns_a_state_that_has_existed(
    forwards: bool, held_bytes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client's node is a follower. The writes never stop, and the watcher may have to pause."""
    monkeypatch.setattr(snapshot, "HELD_BYTES_MAX", held_bytes_max)
    servers, draw = RedisServers(kind="pinned"), Random(1)
    wire, writer, states = servers.connect(), filled(servers.connect()), [set(FILLERS)]
    if forwards:
        servers.forward_all_reads()

    def write(at: int) -> None:
        for _ in range(3):
            old, new = draw.choice(sorted(states[-1])), draw.randbytes(draw.choice([2, 600])).hex().encode()
            writer.call([b"RENAME", old, new])
            states.append(states[-1] - {old} | {new})

    for _ in range(5):
        del states[:-1]
        assert set(interleaved(wire, "KEYS *", write)) in states


@pytest.mark.slow
@pytest.mark.parametrize("has_lasting_key", [False, True])
def test_a_key_that_expires_after_its_page_is_not_listed(
    has_lasting_key: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has not been removed yet, but a later page has left out a key that expired after it."""
    servers = RedisServers(1, kind="pinned")
    wire, writer = servers.connect(servers.nodes[1]), filled(servers.connect(servers.nodes[1]))
    writer.pipeline("SET a:job v PX 200", "SET b:job v PX 200", "SET z:job v PX 300")
    monkeypatch.setattr("raftcache.statemachine.operations.internal.expiry.remove_expired", lambda *_: None)

    def between(at: int) -> None:
        if not at:
            writer.call("EXPIRE b:job 100" if has_lasting_key else "DEL b:job")
            pass_ticks(servers, 5)

    assert [b"b:job"] * has_lasting_key == interleaved(wire, "KEYS *:job", between)


@pytest.mark.slow
def test_keys_survives_a_failover_between_its_pages() -> None:
    """The new leader has accepted a rename in the meantime."""
    servers = RedisServers(kind="pinned")
    wire, writer = servers.connect(), filled(servers.connect())
    writer.call("SET z:job v")

    def between(at: int) -> None:
        if at == 0:
            writer.call("SET other v")
        elif at == 1:
            servers.nodes.lead().kill()
            writer.call("RENAME z:job a:job")

    assert [b"a:job"] == interleaved(wire, "KEYS *:job", between)


@pytest.mark.slow
def test_a_user_who_may_read_only_some_keys_counts_and_draws_a_key_that_is_being_renamed() -> None:
    """DBSIZE and RANDOMKEY read each of the user's prefixes by itself."""
    servers = SecuredServers(kind="pinned")
    root = servers.signed_in("root")
    wire, names = servers.signed_in("ada", *map(prefix_role, (b"a:", b"m:", b"z:"))), ["a:job", "z:job"]
    root.pipeline("SET a:job v", "SET hidden v")

    def rename(at: int) -> None:
        root.pipeline(f"RENAME {names[0]} {names[1]}", f"SET hidden{at} v")
        names.reverse()

    for _ in range(8):
        assert interleaved(wire, "RANDOMKEY", rename) in (b"a:job", b"z:job")
        rename(0)
    filled(root)
    for moment in [0, 0, 1, 1, 2, 2, 3, 3]:
        assert len(FILLERS) + 1 == interleaved(wire, "DBSIZE", lambda at, moment=moment: at == moment and rename(at))


@pytest.mark.slow
def test_the_removal_of_an_expired_key_lowers_a_count_only_if_its_page_had_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """One key has expired before its page is read, and one after."""
    servers = SecuredServers(kind="pinned")
    root, wire = filled(servers.signed_in("root")), servers.signed_in("ada", prefix_role(b"m:"))
    root.pipeline("SET m:00 v PX 100", "SET m:01 v PX 1000")
    with monkeypatch.context() as patch:
        patch.setattr("raftcache.statemachine.operations.internal.expiry.remove_expired", lambda *_: None)
        pass_ticks(servers, 3)
        assert len(FILLERS) == interleaved(wire, "DBSIZE", lambda at: at or patch.undo() or pass_ticks(servers, 30))
