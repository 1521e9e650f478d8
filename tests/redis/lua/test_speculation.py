"""Speculative runs save round trips to the Lua process, and never change a reply."""

import random

import pytest

from raftcache.redis.lua.child_process import LuaProcess
from raftcache.redis.lua.speculation import BACKOFF_RUNS, VALUE_BYTES_MAX, WAITING_BYTES_MAX, ScriptGroup
from tests.framework.gateway.redis_servers import COUNT, RedisServers, script

LIMITER = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 60) end return n"
CALL = b"return {redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))}"
PREDICTED = [
    "GET",
    "get",
    "EXISTS",
    "DEL",
    "SET 5",
    "SET -7 NX",
    "SET 8 xx",
    "SET 9 EX 7",
    "SET 0 NX PX 2500",
    "SETEX 3 4",
    "PSETEX 1499 6",
    "EXPIRE 100",
    "PEXPIRE 1500",
    "TTL",
    "PTTL",
    "INCR",
    "DECR",
    "INCRBY 12",
    "DECRBY -3",
]
UNPREDICTED = [
    "GET x",
    "SET",
    "SET a",
    "SET 01",
    "SET 9007199254740993",
    "SET 1 NX XX",
    "SET 1 EX 0",
    "SET 1 EX 1 PX 1",
    "SET 2 KEEPTTL",
    "SET 3 GET",
    "SETEX 5",
    "EXPIRE 0",
    "EXPIRE 9 NX",
    "EXPIRE 99999999999999",
    "INCRBY 1.5",
    "INCRBY 999999999999999",
    "DEL {k}2",
    "APPEND 1",
]


@pytest.fixture(scope="module")
def cluster() -> RedisServers:
    return RedisServers()


@pytest.fixture
def servers(cluster: RedisServers) -> RedisServers:
    """A cluster with an empty database, in which no script is backing off."""
    cluster.connect().pipeline("FLUSHALL", script(COUNT, "session"))
    cluster.by_node[cluster.nodes.lead()]._speculator._backoffs.clear()
    return cluster


@pytest.fixture
def trips(servers: RedisServers, monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """A list that gets one item for each message to the Lua process: whether it asks for speculative runs."""
    found, send = [], LuaProcess.send

    def counted(self: LuaProcess, message: list[bytes]) -> None:
        found.append(message[1:2] == [b"speculate"])
        send(self, message)

    monkeypatch.setattr(LuaProcess, "send", counted)
    return found


@pytest.mark.slow
def test_the_scripts_of_all_slots_share_one_round_trip(servers: RedisServers, trips: list[bool]) -> None:
    """Thirty rate limiters on three keys make 33 calls."""
    replies = servers.together(*[[script(LIMITER, key)] for key in "abc" * 10])
    assert ([1 + place // 3 for place in range(30)], [True]) == (replies, trips)
    assert [60] * 3 == servers.connect().pipeline("TTL a", "TTL b", "TTL c")


@pytest.mark.slow
@pytest.mark.parametrize("forms", [PREDICTED, PREDICTED + UNPREDICTED], ids=["predicted", "any"])
def test_a_command_has_the_same_effect_in_a_script_as_outside(
    servers: RedisServers, trips: list[bool], forms: list[str]
) -> None:
    """Random commands run in scripts on one key, and directly on another. The common ones need no ordinary run."""
    draw, wire = random.Random(1), servers.connect()
    for _ in range(20):
        servers.by_node[servers.nodes.lead()]._speculator._backoffs.clear()
        commands = [form.encode().split() for form in draw.choices(forms, k=6)]
        scripts = [[b"EVAL", CALL, b"1", b"{k}scripted", *command] for command in commands]
        direct = [wire.call([name, b"{k}direct", *rest]) for name, *rest in commands]
        scripted = [reply for (reply,) in wire.pipeline("MULTI", *scripts, "EXEC")[-1]]
        # The two paths word some errors differently.
        assert [isinstance(each, str) or each for each in direct] == [
            isinstance(each, str) or each for each in scripted
        ]
    assert (forms is PREDICTED) == all(trips)


def test_a_script_with_a_wrong_prediction_counts_once(servers: RedisServers, trips: list[bool]) -> None:
    """The contradictory options are predicted to work. The scripts behind it were predicted to see that write."""
    wrong = script("redis.call('incr', KEYS[1]) return redis.pcall('set', KEYS[1], 50, 'NX', 'XX')", "n")
    assert [1, "ERR syntax error", 3] == servers.together([script(COUNT, "n")], [wrong], [script(COUNT, "n")])
    assert 1 == sum(trips)


def test_a_read_only_script_is_not_granted_a_predicted_write(servers: RedisServers) -> None:
    """The node checks every call of a transcript as it checks those of an ordinary run."""
    wire = servers.connect()
    assert "Write commands are not allowed" in wire.call(script(COUNT, "n", command="EVAL_RO"))
    assert wire.call("GET n") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "return redis.call('strlen', KEYS[1]) + 1",
        "return redis.call('exists', KEYS[1] .. 'undeclared') + 1",
        "local n = 0 for i = 1, 1e5 do n = n + 1e-5 end return n + 0.5",
        "for i = 1, 100 do redis.call('exists', KEYS[1]) end return 1",
        "pcall(redis.call, 'strlen', KEYS[1]) return 1",
    ],
    ids=["command", "key", "long", "many calls", "caught"],
)
def test_a_script_that_needs_ordinary_runs_seldom_gets_a_speculative_one(
    servers: RedisServers, trips: list[bool], source: str
) -> None:
    """The first run and the one after the backoff are the only ones that are tried in vain."""
    runs = BACKOFF_RUNS + 2
    assert [1] * runs == servers.connect().pipeline("MULTI", *[script(source, "{k}")] * runs, "EXEC")[-1]
    assert 2 == sum(trips)


def test_a_long_value_is_not_sent_ahead(servers: RedisServers, trips: list[bool]) -> None:
    """The script gets an ordinary run at once."""
    wire = servers.connect()
    wire.call([b"SET", b"k", bytes(VALUE_BYTES_MAX + 1)])
    assert (VALUE_BYTES_MAX + 1, 0) == (wire.call(script("return #redis.call('get', KEYS[1])", "k")), sum(trips))


def test_the_values_that_wait_for_speculative_runs_are_bounded(servers: RedisServers, trips: list[bool]) -> None:
    """Beyond the limit a script gets an ordinary run, and below it a speculative one again."""
    speculator, wire = servers.by_node[servers.nodes.lead()]._speculator, servers.connect()
    group = ScriptGroup(0, 1 << 62)
    group.add_script([b"return 1", b"2", b"0"], WAITING_BYTES_MAX)
    speculator.add(group, lambda _: None)
    assert not speculator.accepts(0, COUNT.encode())
    servers.nodes.run()
    assert (1, [True, True]) == (wire.call(script(COUNT, "n")), trips)


@pytest.mark.interpreted
def test_scripts_behind_failed_speculative_runs_are_not_sent_again_and_again(
    servers: RedisServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each script has another source and so no backoff, and yet the work grows only with their number."""
    sizes, parts = [], ScriptGroup.parts
    monkeypatch.setattr(ScriptGroup, "parts", lambda self: sizes.append(len(self.sources)) or parts(self))
    scripts = [script(f"return redis.call('strlen', KEYS[1]) + {number}", "{k}") for number in range(40)]
    assert list(range(40)) == servers.connect().pipeline("MULTI", *scripts, "EXEC")[-1]
    assert 40 <= sum(sizes) <= 4 * 40


@pytest.mark.slow
def test_a_run_that_is_given_up_does_not_affect_the_other_slots(trips: list[bool]) -> None:
    """The scripts behind it in the message still get their own transcripts, and so no backoff."""
    servers, given_up = RedisServers(kind="sharded"), script("return redis.call('strlen', KEYS[1])", "a")
    assert ([0, 1], 1) == (servers.together([given_up], [script(LIMITER, "b")]), sum(trips))
    assert 1 == len(servers.by_node[servers.nodes.lead()]._speculator._backoffs)
