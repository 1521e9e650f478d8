"""Scripts run with the rights of their user, and users share neither a Lua process nor a script cache."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcache.auth.roles import Privilege, Role
from raftcache.redis.lua import idle_processes, interpreter
from raftcache.redis.lua.interpreter import PREEMPT_NS, RUNNING_MAX, LuaInterpreter, ScriptRun
from raftcache.redis.lua.speculation import ScriptGroup
from raftcache.redis.runtime.key_rights import decode_key_rights
from raftcache.redis.scripting.script_cache import SCRIPT_CACHE_BYTES_MAX, ScriptCache, sha1_hex
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import COUNT, RedisServers, SecuredServers, script

SCRIPTS = Role(privileges=(Privilege.SCRIPTS,))
READ_ARGUMENT = b"return redis.call('get', ARGV[1])"


@pytest.fixture(scope="module")
def servers() -> SecuredServers:
    """Three nodes, so that scripts run at another node than their client's."""
    servers = SecuredServers(3)
    for user in ("ada", "bob"):
        servers.auth.add_user(user, prefix_role(f"{user}:".encode()), SCRIPTS)
        assert 1 == servers.signed_in(user).pipeline(f"SET {user}:{{t}}s {user}", script(COUNT, f"{user}:{{t}}n"))[-1]
    return servers


def reading(user: str, key: str) -> list[bytes]:
    return [b"EVAL", READ_ARGUMENT, b"1", f"{user}:{{t}}s".encode(), key.encode()]


@pytest.mark.slow
def test_a_script_may_use_the_undeclared_keys_of_its_user_and_no_others(servers: SecuredServers) -> None:
    """The refusal names the user and the right, is the same for an absent key, and is audited at the client's node."""
    wire = servers.signed_in("ada")
    own, foreign, absent = wire.pipeline(*[reading("ada", key) for key in ("ada:{t}n", "bob:{t}s", "bob:{t}none")])
    assert (b"1", foreign) == (own, absent)
    assert "user ada may not read this key in namespace 'redis-0'" in foreign
    assert ("ada", "redis.eval", "PERMISSION_DENIED") in servers.audited("refusal")


def test_a_script_gets_the_present_rights_of_its_connection(servers: SecuredServers) -> None:
    """An undeclared key that an earlier script could read is refused after a revocation, and after AUTH as another user."""
    roles = [prefix_role(b"cy:"), SCRIPTS]
    revoked, changed = servers.signed_in("cy", *roles, prefix_role(b"bob:")), servers.signed_in("bob")
    assert [b"bob"] * 2 == [revoked.call(reading("cy", "bob:{t}s")), changed.call(reading("bob", "bob:{t}s"))]
    servers.auth.set_roles("cy", *roles)
    changed.call([b"AUTH", servers.auth.tokens["cy"]])
    for wire in (revoked, changed):
        assert "user cy may not read this key" in str(wire.call(reading("cy", "bob:{t}s")))


@pytest.mark.interpreted
def test_a_script_in_a_batch_does_not_get_the_rights_or_values_of_another_user(
    servers: SecuredServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A speculative run knows the declared keys of its whole group, so a group ends where the user changes."""
    users, groups, parts = ("bob", "ada", "bob"), [], ScriptGroup.parts
    monkeypatch.setattr(ScriptGroup, "parts", lambda self: groups.append((self.user, self.keys)) or parts(self))
    servers.by_node[servers.nodes.lead()]._speculator._backoffs.clear()
    pipelines, wires = [[reading(user, "bob:{t}s")] for user in users], [servers.signed_in(user) for user in users]
    first, foreign, last = servers.together(*pipelines, wires=wires)
    assert (b"bob", True, b"bob") == (first, "No permissions" in foreign, last)
    assert [(servers.auth.authorizer.table.users[user].id, {f"{user}:{{t}}s".encode()}) for user in users] == groups


def test_a_script_publishes_only_to_the_channels_of_its_user(servers: SecuredServers) -> None:
    """A message that is refused reaches nobody."""
    subscriber, wire = servers.signed_in("root"), servers.signed_in("ada")
    subscriber.call("PSUBSCRIBE *")
    for channel in ("bob:c", "__keyevent@0__:del", "ada:c"):
        wire.call(script(f"return redis.call('publish', '{channel}', 'text')"))
    assert b"ada:c" == subscriber.replies(1)[0][2]


def test_a_leader_call_without_rights_allows_nothing() -> None:
    """So a new kind of script that forgets to send them fails."""
    rights = decode_key_rights(b"")
    assert not any(each.contains(b"a") for each in (rights.readable, rights.writable, rights.publishable))


def test_users_neither_see_nor_flush_the_scripts_of_others(servers: SecuredServers) -> None:
    """SCRIPT LOAD reaches all nodes for its user alone."""
    ada, bob = servers.signed_in("ada"), servers.signed_in("bob")
    name = ada.call([b"SCRIPT", b"LOAD", b"return 'of ada'"]).decode()
    exists, run, _ = bob.pipeline(f"SCRIPT EXISTS {name}", f"EVALSHA {name} 0", "SCRIPT FLUSH")
    assert ([0], "NOSCRIPT", b"of ada") == (exists, run.split()[0], ada.call(f"EVALSHA {name} 0"))
    assert [b"OK", [0]] == ada.pipeline("SCRIPT FLUSH", f"SCRIPT EXISTS {name}")


def test_a_refused_script_is_not_cached(servers: SecuredServers) -> None:
    """That holds for a missing privilege and for a foreign key, also inside MULTI."""
    wire, source = servers.signed_in("eve", prefix_role(b"eve:")), "return 'refused'"
    wire.pipeline(script(source), "MULTI", [b"SCRIPT", b"LOAD", source.encode()], "DISCARD")
    servers.auth.set_roles("eve", prefix_role(b"eve:"), SCRIPTS)
    assert [0] == wire.pipeline(script(source, "ada:k"), [b"SCRIPT", b"EXISTS", sha1_hex(source.encode())])[-1]


@pytest.mark.slow
def test_a_user_who_fills_the_cache_displaces_only_its_own_scripts() -> None:
    """The least recently used of its scripts go first."""
    cache, large = ScriptCache(), [b"%d" % number + bytes(SCRIPT_CACHE_BYTES_MAX // 4) for number in range(4)]
    cache.add(1, b"return 1")
    for source in large:
        cache.add(2, source)
    assert b"return 1" == cache.get(1, sha1_hex(b"return 1"))
    assert [False, True, True, True] == [cache.get(2, sha1_hex(source)) is not None for source in large]


def test_each_user_has_a_lua_process_of_its_own(servers: SecuredServers) -> None:
    """As in CVE-2022-24735 and CVE-2025-46818, a flaw could otherwise leave code for the script of another user."""
    idle, users = servers.by_node[servers.nodes.lead()]._interpreter._idle.by_user, servers.auth.authorizer.table.users
    assert idle[users["ada"].id].process._process.pid != idle[users["bob"].id].process._process.pid


@pytest.mark.slow
def test_without_access_control_each_database_has_a_lua_process() -> None:
    """A script that deletes a long queue would otherwise hold up the scripts of all databases for many seconds."""
    servers = RedisServers(kind="pinned")
    servers.connect().pipeline(script(COUNT, "n"), "SELECT 1", script(COUNT, "n"))
    assert 2 == len(servers.by_node[servers.nodes.lead()]._interpreter._idle.by_user)


def new_interpreter() -> LuaInterpreter:
    """Returns an interpreter whose every turn is one step, and whose scripts have a minute of CPU time."""
    clock = SimpleNamespace(monotonic_ns=lambda: 0)
    return LuaInterpreter(
        clock, lambda: None, pytest.fail, cpu_ms=60_000, memory_bytes=16 << 20, message_bytes_max=1 << 20, turn_ns=0
    )


def test_a_script_that_runs_long_does_not_hold_up_another_user() -> None:
    """The later script ends while the earlier one is still running."""
    lua, slow, quick = new_interpreter(), [], []
    lua.run(ScriptRun([b"while true do end", b"2", b"0"], 0, 1, list, slow.append, user=1))
    lua.run(ScriptRun([b"return 7", b"2", b"0"], 0, 1, list, quick.append, user=2))
    while not (quick or slow):
        lua.turn()
    lua._users[1].process.end()
    assert ([], b":7\r\n") == (slow, quick[0].data)


def test_long_scripts_of_several_users_leave_room_for_another() -> None:
    """Only the one that has started last must give way, with an error that makes its node send it again."""
    lua, outcomes = new_interpreter(), {user: [] for user in range(RUNNING_MAX + 1)}
    for user in outcomes:
        source = b"while true do end" if user < RUNNING_MAX else b"return 7"
        lua.run(ScriptRun([source, b"2", b"0"], 0, 1 << 62, list, outcomes[user].append, user=user))
    for _ in range(4 * RUNNING_MAX):
        lua.turn()
    assert not any(outcomes.values())
    lua._clock.monotonic_ns = lambda: PREEMPT_NS + 1
    while not outcomes[RUNNING_MAX]:
        lua.turn()
    for scripts in lua._users.values():
        scripts.process.end()
    *earlier, (preempted,), (reply,) = outcomes.values()
    assert (False, True, b":7\r\n") == (any(earlier), preempted.retryable, reply.data)


@pytest.mark.interpreted
def test_the_number_of_processes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Further users wait for their turn, and then replace the process that has been idle longest."""
    monkeypatch.setattr(interpreter, "RUNNING_MAX", 1)
    monkeypatch.setattr(idle_processes, "IDLE_PROCESSES_MAX", 2)
    lua, outcomes, running = new_interpreter(), [], set()
    for user in range(3):
        lua.run(ScriptRun([b"return 1", b"2", b"0"], 0, 1, list, outcomes.append, user=user))
    while len(outcomes) < 3:
        lua.turn()
        running.add(lua._running_count)
    assert ({0, 1}, [1, 2]) == (running, list(lua._idle.by_user))


@pytest.mark.slow
def test_idle_processes_share_one_limit_on_memory() -> None:
    """Processes that have grown since their first script are ended, and an older, small one is kept."""
    lua, pids = new_interpreter(), {}
    lua._clock.monotonic_ns = count(0, 1_000_000).__next__
    large = b"local t = {} for i = 1, 70000 do t[i] = {} end return redis.sha1hex('x')"
    for user, source in [(0, b"return 1"), *[(user, each) for user in (1, 2, 3) for each in (b"return 1", large)]]:
        outcomes = []
        lua.run(ScriptRun([source, b"2", b"0"], 0, 1 << 62, lambda _: [b"x"], outcomes.append, user=user))
        while not outcomes:
            lua.turn()
            pids |= {owner: each.process._process.pid for owner, each in lua._users.items() if each.process}
        assert not outcomes[0].data.startswith(b"-")
    alive = {user: path for user, pid in pids.items() if (path := Path(f"/proc/{pid}/status")).exists()}
    assert 0 in alive
    assert sum(int(path.read_text().partition("RssAnon:")[2].split()[0]) for path in alive.values()) <= 16 << 10


def test_an_unused_process_is_ended() -> None:
    """The user's next script starts a new one."""
    servers = RedisServers(1)
    wire, idle = servers.connect(servers.nodes[1]), servers.by_node[servers.nodes[1]]._interpreter._idle.by_user
    wire.call(script(COUNT, "n"))
    servers.tick()
    (kept,) = idle.values()
    kept.since_ns -= idle_processes.IDLE_NS_MAX
    servers.tick()
    assert kept.process._process.returncode is not None
    assert 2 == wire.call(script(COUNT, "n"))
