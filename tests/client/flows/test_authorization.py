"""What the client's flows send as credentials, and what they do when a node refuses them: in virtual time."""

from collections.abc import Callable
from threading import Event
from typing import Any

import pytest

from raftcache import AmbiguousResult, ConfigError, LockLost, PermissionDenied, Unauthenticated, ops
from raftcache.auth.authorizer import TableState
from raftcache.client.caching.cache_keys import CallKey
from raftcache.client.caching.cached_call import CachedCall, CachePolicy
from raftcache.client.caching.result_codec import ResultCodec
from raftcache.client.flows import calls
from raftcache.client.flows.authorization import REFRESH_SECONDS
from raftcache.client.flows.circuit_breaker import SHARD_OPEN_SECONDS
from raftcache.client.flows.failure import response_lost
from raftcache.client.flows.leases import lock_factory
from raftcache.client.flows.steps import ClientCall
from raftcache.client.flows.unary import run_operation
from raftcache.client.model.codecs import JSON
from raftcache.client.model.credentials import Credentials, Secret
from raftcache.client.watch_stream import SyncResumingStream
from raftcache.errors import Unavailable
from raftcache.v1 import kv_pb2
from raftcache.v1.lease_pb2 import LockResponse
from raftcache.v1.watch_pb2 import WatchCreate
from tests.framework.auth import AuthBench
from tests.framework.client.scripted_driver import Scripted, get_response, put_response, refused, table

REFUSALS = [Unauthenticated, PermissionDenied]


def signed_in(token: Secret, *answers: Any, **options: Any) -> Scripted:
    return Scripted(*answers, credentials=Credentials(token=token), **{"allow_plaintext": True} | options)


def accepting(token: str, response: Any) -> Callable[[ClientCall], Any]:
    """Returns a scripted answer that is `response` for a call with this token, and a refusal for any other."""
    return lambda call: response if call.authorization == f"Bearer {token}" else refused(Unauthenticated("no"))


def get(script: Scripted) -> Any:
    return script.run(run_operation(script.core, ops.get("k"), None))


def put(script: Scripted) -> Any:
    return script.run(run_operation(script.core, ops.put("k", b"v"), None))


def test_the_clients_own_requests_carry_the_credentials() -> None:
    """The shard map, the check of further endpoints, the session and the leader check of a slow write all sign in."""
    script, sent = signed_in("t", put_response(), endpoints=("a:1", "x:1", "y:1")), []
    script.table = lambda call: sent.append(call) or table()
    script.open_session = lambda call: sent.append(call) or kv_pb2.OpenSessionResponse(session=1)
    put(script)
    (write,) = script.calls
    assert write.recheck is not None
    script.run(write.recheck(write))
    assert script.maps >= 3
    assert ["Bearer t"] * (script.maps + 2) == [call.authorization for call in (*sent, write)]
    assert "Bearer" not in repr(write)


@pytest.mark.parametrize("kind", REFUSALS)
@pytest.mark.parametrize("call", [get, put])
def test_a_refusal_is_raised_after_one_attempt(kind: type[Unauthenticated], call: Callable[[Scripted], Any]) -> None:
    """A refusal is definite, and no other node is asked."""
    script = signed_in("t", refused(kind("no")))
    with pytest.raises(kind) as raised:
        call(script)
    assert (True, 1, []) == (raised.value.definite, len(script.calls), script.pauses)


def test_a_refusal_does_not_settle_an_earlier_attempt() -> None:
    """A write whose first response was lost stays ambiguous if its retry meets a revocation."""
    with pytest.raises(AmbiguousResult):
        put(signed_in("t", response_lost("a:1", "reset"), refused(Unauthenticated("revoked"))))


def test_a_node_without_a_usable_table_is_avoided() -> None:
    """The call goes to another node at once, and so do later ones, although that node names the first as the leader."""
    bench = AuthBench()
    login = bench.add_user("ada", "readwrite")
    bench.authorizer.set_table(bench.authorizer.table, TableState.EXPIRED)
    with pytest.raises(Unavailable) as raised:
        bench.authorizer.permissions(login, "get")
    response = get_response()
    response.header.leader_address = "a:1"
    script = signed_in("t", refused(raised.value), *[response] * 5)
    script.table = table(leaders=("a:1",))
    for _ in range(5):
        get(script)
    assert ("a:1", 1, []) == (script.endpoints[0], script.endpoints.count("a:1"), script.pauses)


@pytest.mark.parametrize("learned_from", ["shard map", "leader hint"])
def test_a_plain_secret_does_not_follow_the_cluster_to_another_machine(learned_from: str) -> None:
    """A client that reaches a cluster through a local tunnel keeps to it, whichever addresses the cluster names."""
    response, local = get_response(), "127.0.0.1:1"
    response.header.leader_address = "a:1"
    script = signed_in("t", *[response] * 3, endpoints=(local,), allow_plaintext=False)
    script.table = table(leaders=("a:1" if learned_from == "shard map" else local,))
    for _ in range(3):
        get(script)
    assert [local] * 3 == script.endpoints


def test_a_rotated_secret_is_fetched_when_the_old_one_is_refused() -> None:
    """Single calls and batches succeed across a rotation, with one more attempt each."""
    batch = kv_pb2.BatchResponse(results=[kv_pb2.OperationResult(get=get_response())])
    answers = [*[accepting("2", put_response())] * 2, *[accepting("3", batch)] * 2]
    script = signed_in(iter("123").__next__, *answers)
    put(script)
    script.clock.advance_ns(10**9)
    assert 1 == len(script.run(calls.get_many(script.core, ["k"])))
    assert ["1", "2", "2", "3"] == [call.authorization[-1] for call in script.calls]


def test_a_watch_resumes_only_with_a_newer_secret() -> None:
    """A watch whose token was revoked goes on with a rotated one, and otherwise raises the refusal."""
    script = signed_in(iter("122").__next__)
    stream = SyncResumingStream(script.core, WatchCreate(), 5.0)
    stream._authorization = script.core.authorization.current()
    stream._on_response(None, refused(Unauthenticated("revoked")))
    stream._authorization = script.core.authorization.current()
    with pytest.raises(Unauthenticated):
        stream._on_response(None, refused(Unauthenticated("revoked")))


def test_a_wrong_secret_storms_neither_the_cluster_nor_its_source() -> None:
    """Each call makes one attempt, and the function is asked once more for all of them."""
    asked: list[None] = []
    script = signed_in(lambda: asked.append(None) or "wrong", *[accepting("right", None)] * 50)
    for _ in range(50):
        with pytest.raises(Unauthenticated):
            get(script)
    assert (50, 2) == (len(script.calls), len(asked))


def test_a_failing_source_leaves_the_last_secret_in_use(caplog: pytest.LogCaptureFixture) -> None:
    """Only a function that has never succeeded fails a call, and the log does not quote its exception."""
    values = [None, "1", None, "2"]

    def source() -> str:
        if (value := values.pop(0)) is None:
            raise OSError("hunter2")
        return value

    script = signed_in(source, *[get_response()] * 6)
    with pytest.raises(ConfigError, match="provides it raised OSError"):
        get(script)
    for _ in range(3):
        get(script)
        get(script)
        script.clock.advance_ns(int(REFRESH_SECONDS * 1e9))
    assert "111122" == "".join(call.authorization[-1] for call in script.calls)
    assert (1, False) == (len(caplog.records), "hunter2" in caplog.text)


@pytest.mark.parametrize("kind", REFUSALS)
def test_a_refused_renewal_loses_the_lock_at_once(kind: type[Unauthenticated]) -> None:
    """The holder stops renewing, and its error says why."""
    script = signed_in("t", LockResponse(lease=7, token=1), refused(kind("revoked")))
    lock = lock_factory("name", 15, None, b"")(script.core, Event())
    script.run(lock.grant_flow())
    script.run(lock.keep_alive_flow())
    with pytest.raises(LockLost, match="revoked") as raised:
        lock.ensure()
    assert (kind, 2) == (type(raised.value.__cause__), len(script.calls))


@pytest.mark.parametrize("kind", REFUSALS)
def test_a_refusal_closes_the_circuit_breaker(kind: type[Unauthenticated]) -> None:
    """After an outage, `cached` reports each refusal as such, and not as a timeout."""
    script = signed_in("t", *[refused(kind("no"))] * 3)
    script.core.breaker.on_timeout([1])
    script.clock.advance_ns(int(SHARD_OPEN_SECONDS * 1e9))
    policy = CachePolicy(
        ttl=1, negative_ttl=1, stale_ttl=0, jitter=0, compute_timeout=1, codec=ResultCodec(len, int, JSON)
    )
    for _ in range(3):
        with pytest.raises(kind):
            script.run(CachedCall(script.core, policy, CallKey("k", ""), []).lookup())
