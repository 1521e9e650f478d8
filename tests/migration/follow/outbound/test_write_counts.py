"""What Redis' counters prove, with counters that the test sets."""

from collections import Counter

import pytest

from raftcache.migration.follow.outbound.write_counts import WriteCounts


def described(name: str, flag: str = "readonly", *subcommands: object) -> list[object]:
    return [name.encode(), -1, [flag.encode()], 0, 0, 0, [], [], [], list(subcommands)]


class FakeRedis:
    def __init__(self) -> None:
        self.calls = Counter({"set": 1, "info": 1})
        self.commands: object = [
            *map(described, ("get", "info", "multi", "exec", "debug", "replicaof")),
            described("set", "write"),
            described("del", "write"),
            described("config", "admin", described("config|resetstat")),
            described("function", "", described("function|list"), described("function|load", "write")),
        ]

    def try_call(self, *_: bytes) -> object:
        return self.commands

    def info(self, *_: bytes) -> dict[str, str]:
        return {f"cmdstat_{name}": f"calls={count},usec=7,rejected_calls=3" for name, count in self.calls.items()}


def test_own_writes_and_the_reads_of_others_cause_no_doubt() -> None:
    """Writes from before the start do not count."""
    counts = WriteCounts(redis := FakeRedis())
    counts.add_own(each.split() for each in (b"MULTI", b"SET a 1", b"EXEC", b"FUNCTION LOAD code", b"FUNCTION LIST"))
    redis.calls.update(["set", "function|load", "get", "get"])
    counts.check()
    assert "" == counts.doubt


@pytest.mark.parametrize("name", ["set", "function|load", "debug", "replicaof", "json.set"])
def test_a_write_of_another_client_causes_lasting_doubt(name: str) -> None:
    """A command that was unknown at the start counts as a write."""
    counts = WriteCounts(redis := FakeRedis())
    redis.calls[name] += 1
    counts.check()
    redis.calls[name] -= 1
    counts.check()
    assert "another client has written to it" == counts.doubt


@pytest.mark.parametrize("calls", [{"config|resetstat": 1}, {}], ids=["reset", "denied"])
def test_counters_that_are_gone_cause_doubt(calls: dict[str, int]) -> None:
    """After the reset, the sum of the counts is as before."""
    counts = WriteCounts(redis := FakeRedis())
    redis.calls = Counter(calls)
    counts.check()
    assert counts.doubt


@pytest.mark.parametrize("has_run", [False, True])
def test_a_write_whose_reply_was_lost_causes_doubt_only_if_it_may_have_run(has_run: bool) -> None:
    """The call that Redis has counted may as well be that of another client."""
    counts = WriteCounts(redis := FakeRedis())
    redis.calls["set"] += has_run
    counts.check(after_lost_reply=True)
    assert has_run == ("reply to a write was lost" in counts.doubt)


def test_nothing_is_proved_without_the_list_of_commands() -> None:
    """An ACL may deny COMMAND."""
    redis = FakeRedis()
    redis.commands = Exception("NOPERM")
    assert "does not allow COMMAND" in WriteCounts(redis).doubt
