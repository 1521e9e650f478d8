"""`@cached` during an outage, in virtual time: which calls ask the cluster, and how long they wait."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftcache import Client, DeadlineExceeded, InvalidRequest, cached
from raftcache.client.flows.circuit_breaker import CLUSTER_OPEN_SECONDS, PROBE_SECONDS, SHARD_OPEN_SECONDS
from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.steps import ClientCall
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.v1 import kv_pb2
from tests.framework.client.scripted_driver import Scripted, header, refused

TIMEOUT = 5.0


def shard_of(key: bytes) -> int:
    """Returns the shard of a key in the scripted cluster, which has two."""
    return 1 + slot_of(key) * 2 // SLOT_COUNT


class Outage:
    """A client of a scripted cluster. Shards that are `down` are silent; the others find no result and refuse all but reads."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.down = {1, 2}
        self.script = Scripted(*[self._answer] * 1000, timeout=TIMEOUT)

    def function(self, shard: int, **options: Any) -> Any:
        """Returns a new cached function whose result belongs to `shard`."""
        key = next(key for key in "abcdefgh" if shard_of(b"{cached:%b}" % key.encode()) == shard)
        return cached(self.client, ttl=60, key=key, **options)(lambda: "computed")

    def call(self, shard: int, **options: Any) -> tuple[bool, int]:
        """Calls such a function. Returns whether it has asked the cluster, and the seconds that it took, rounded."""
        calls, began_ns = len(self.script.calls), self.script.clock.monotonic_ns()
        assert "computed" == self.function(shard, **options)()
        return len(self.script.calls) > calls, round((self.script.clock.monotonic_ns() - began_ns) / 1e9)

    def wait(self, seconds: float) -> None:
        """Lets time pass."""
        self.script.clock.advance_ns(int(seconds * 1e9))

    def _answer(self, call: ClientCall) -> Any:
        if isinstance(call.message, kv_pb2.BatchRequest):
            shards = [shard_of(operation.get.key) for operation in call.message.operations]
            if self.down.isdisjoint(shards):
                return kv_pb2.BatchResponse(results=[{"get": {"header": header(shard)}} for shard in shards])
        elif shard_of(call.message.key) not in self.down:
            return refused(InvalidRequest("this test stores nothing"))
        return attempt_timed_out(call.endpoint, sent=True)


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Iterator[Outage]:
    """Both shards are down at first."""
    with Client("127.0.0.1:1") as client:
        found = Outage(client)
        monkeypatch.setattr(client, "_current_driver", lambda: found.script)
        yield found


def test_only_the_first_call_of_an_outage_waits(outage: Outage, caplog: pytest.LogCaptureFixture) -> None:
    """Other functions in any shard run at once, and log nothing more."""
    assert [(True, TIMEOUT), (False, 0), (False, 0)] == [outage.call(1), outage.call(1), outage.call(2)]
    assert 1 == len(caplog.records)


def test_a_probe_waits_briefly_and_a_response_ends_the_outage(outage: Outage) -> None:
    """After the response, calls have the client's whole timeout again."""
    outage.call(1)
    outage.wait(SHARD_OPEN_SECONDS)
    assert [(True, PROBE_SECONDS), (False, 0), (False, 0)] == [outage.call(1), outage.call(1), outage.call(2)]
    outage.down.clear()
    outage.wait(SHARD_OPEN_SECONDS)
    assert [(True, 0)] * 3 == [outage.call(1), outage.call(1), outage.call(2)]
    outage.down.add(1)
    assert (True, TIMEOUT) == outage.call(1)


def test_a_failed_probe_keeps_the_cluster_unasked_for_the_whole_pause(outage: Outage) -> None:
    """The pause counts from the end of the probe, not from its start."""
    outage.call(1)
    outage.wait(SHARD_OPEN_SECONDS)
    outage.call(1)
    outage.wait(CLUSTER_OPEN_SECONDS - PROBE_SECONDS / 2)
    assert (False, 0) == outage.call(2)


def test_one_call_probes_at_a_time(outage: Outage) -> None:
    """Calls that begin while the probe waits do not ask."""
    outage.call(1)
    outage.wait(SHARD_OPEN_SECONDS)
    meanwhile = []

    def respond(call: ClientCall) -> Any:
        meanwhile.extend([outage.call(1), outage.call(2)])
        return attempt_timed_out(call.endpoint, sent=True)

    outage.script.answers.insert(0, respond)
    outage.call(1)
    assert [(False, 0)] * 2 == meanwhile


def test_one_lost_shard_does_not_disable_the_others(outage: Outage) -> None:
    """An outage of one shard, and the later probes of that shard, leave the other shards in use."""
    outage.down = {1}
    outage.call(1)
    outage.wait(CLUSTER_OPEN_SECONDS)
    assert [(False, 0), (True, 0)] == [outage.call(1), outage.call(2)]
    outage.wait(SHARD_OPEN_SECONDS)
    assert [(True, PROBE_SECONDS), (True, 0), (False, 0)] == [outage.call(1), outage.call(2), outage.call(1)]


def test_a_caller_that_wants_errors_gets_them_at_once(outage: Outage) -> None:
    """With `fail_open=False` an open circuit raises at once, and an invalidation still asks the cluster."""
    outage.call(1)
    calls = len(outage.script.calls)
    with pytest.raises(DeadlineExceeded, match="a recent request"):
        outage.function(2, fail_open=False)()
    assert calls == len(outage.script.calls)
    outage.down.clear()
    with pytest.raises(InvalidRequest, match="stores nothing"):
        outage.function(1).invalidate()


def test_a_refusal_opens_no_circuit(outage: Outage) -> None:
    """A cluster that refuses one request, such as a value that is too large, still serves the others."""
    outage.down.clear()
    assert [(True, 0)] * 2 == [outage.call(1), outage.call(1)]
