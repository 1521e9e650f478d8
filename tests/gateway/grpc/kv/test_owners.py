"""Sessions, leases, locks and fences under access control: what the user `mal` can do to those of the user `ada`.

Each of the two may use only the keys with her own prefix, `a:` or `m:`.
"""

from typing import Any

import pytest

from raftcache.auth.login import Login
from raftcache.auth.roles import Access
from raftcache.catalog.namespaces import NamespaceList
from raftcache.errors import WrongShard
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.handlers import ErrorStatus, GrpcCall
from raftcache.model.ids import REDIS_SERVER, ShardId
from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import SHARD_WIDE, SLOT_COUNT
from raftcache.statemachine.operations import OpenSession, Operation, Requester, SetNamespaces
from raftcache.statemachine.tables.namespaces import Namespace, QuotaAllocation, QuotaShare
from raftcache.v1 import kv_pb2, lease_pb2
from tests.framework.auth import ADDRESS, AuthBench, password_of, prefix_role
from tests.framework.gateway.memory_node import CollectingSink, MemoryNode, SignedInPeer
from tests.framework.network.grpc_errors import details_of

HOUR_MS = 3_600_000
DENIED = "PERMISSION_DENIED"


class User:
    """Calls the key-value service with the credentials of one user."""

    def __init__(self, node: MemoryNode, auth: AuthBench, login: Login) -> None:
        self.peer = SignedInPeer(login)
        self.sink = CollectingSink()
        self._submit = KvService(node.gateway(auth=auth)).attach(self.sink)

    def send(self, method: str, **fields: Any) -> None:
        messages = kv_pb2 if hasattr(kv_pb2, f"{method}Request") else lease_pb2
        data = getattr(messages, f"{method}Request")(**fields).SerializeToString()
        self.sink.answers.clear()
        self._submit([GrpcCall(f"/raftcache.v1.KvService/{method}", data, NO_DEADLINE, self.peer, None)])

    def outcome(self, method: str, **fields: Any) -> Any:
        """Makes a call, and returns its response, or the reason of its error."""
        self.send(method, **fields)
        return self.received(method)

    def received(self, method: str) -> Any:
        answer = self.sink.answers[None]
        if isinstance(answer, ErrorStatus):
            return details_of(answer.details)[1]["ErrorInfo"].reason
        messages = kv_pb2 if hasattr(kv_pb2, f"{method}Response") else lease_pb2
        return getattr(messages, f"{method}Response").FromString(answer)

    def ok(self, method: str, **fields: Any) -> Any:
        """Makes a call that must succeed, and returns its response."""
        response = self.outcome(method, **fields)
        assert not isinstance(response, str), self.sink.answers[None]
        return response

    def seen(self, method: str, **fields: Any) -> object:
        """Makes a call, and returns all that the caller learns from it, apart from the position in the log."""
        response = self.outcome(method, **fields)
        if isinstance(response, str):
            return self.sink.answers[None]
        response.ClearField("header")
        return response

    def open_session(self) -> int:
        return self.ok("OpenSession", shard=1).session

    def grant(self, key: bytes) -> int:
        return self.ok("GrantLease", key=key, ttl_ms=HOUR_MS).lease

    def value(self, key: bytes) -> bytes:
        return self.ok("Get", key=key).entry.value


class World:
    """One shard with a second namespace, `other`, and the clients of `ada`, `mal`, `root` and of no user."""

    def __init__(self) -> None:
        self.node, self.auth = MemoryNode(shards=1), AuthBench()
        self.ada = self.user(self.auth.add_user("ada", prefix_role(b"a:")))
        self.mal = self.user(self.auth.add_user("mal", prefix_role(b"m:")))
        self.root = self.user(Login(ADDRESS, secret=self.auth.tokens["root"]))
        self.anonymous = self.user(Login(ADDRESS))
        shares = (QuotaShare(Namespace()), QuotaShare(Namespace(16, "other")))
        self.node.namespaces = NamespaceList(1, 17, {share.namespace.name: share.namespace for share in shares})
        self.apply(SetNamespaces(QuotaAllocation((1, 1), 1, 17, shares)))

    def user(self, login: Login) -> User:
        return User(self.node, self.auth, login)

    def apply(self, operation: Operation) -> Any:
        """Applies an operation of the node itself, and returns its result."""
        return self.node.answer(Request(None, operation, SHARD_WIDE, NO_DEADLINE, ShardId(1))).result

    def switch(self, *, on: bool) -> None:
        self.auth.change(lambda table: table.with_enabled(on))


@pytest.fixture
def world() -> World:
    return World()


def stamp(session: int, sequence: int = 1, first_unacked: int = 1) -> dict[str, int]:
    return {"session": session, "sequence": sequence, "first_unacked": first_unacked}


def stamped_puts(prefix: bytes, session: int) -> list[dict[str, Any]]:
    return [{"put": {"key": prefix + b"%d" % n, "value": b"v", "stamp": stamp(session, n)}} for n in (1, 2)]


# --- Sessions ---------------------------------------------------------------------------------------------------------


def test_a_foreign_stamp_does_not_return_the_owners_reply(world: World) -> None:
    """Another user's stamp gets, even for an administrator, exactly the error of a session that has ended."""
    session = world.ada.open_session()
    world.ada.ok("Put", key=b"a:k", value=b"secret")
    retry = {"key": b"a:k", "value": b"new", "return_previous": True, "stamp": stamp(session)}
    assert b"secret" == world.ada.ok("Put", **retry).previous.value
    assert "SESSION_EXPIRED" == world.root.outcome("Put", **retry)
    foreign = world.mal.seen("Put", key=b"m:k", stamp=stamp(session))
    assert b"secret" == world.ada.ok("Put", **retry).previous.value
    world.ada.ok("CloseSession", shard=1, session=session)
    assert world.mal.seen("Put", key=b"m:k", stamp=stamp(session)) == foreign


def test_a_foreign_stamp_neither_swallows_nor_acknowledges_writes(world: World) -> None:
    """Single and batched puts under another user's stamps leave the owner's sequence numbers free."""
    session = world.ada.open_session()
    assert "SESSION_EXPIRED" == world.mal.outcome("Put", key=b"m:k", stamp=stamp(session))
    assert "SESSION_EXPIRED" == world.mal.outcome("Put", key=b"m:k", stamp=stamp(session, 900, 900))
    results = world.mal.ok("Batch", operations=stamped_puts(b"m:", session)).results
    assert ["SESSION_EXPIRED"] * 2 == [result.error.reason for result in results]
    first, again = (world.ada.ok("Batch", operations=stamped_puts(b"a:", session)).results for _ in range(2))
    assert [[1, 2]] * 2 == [[result.put.header.revision for result in each] for each in (first, again)]
    assert [b"v", b"v", b""] == [world.root.value(key) for key in (b"a:1", b"a:2", b"m:1")]


def test_only_the_owner_closes_a_session(world: World) -> None:
    """Closing another user's session does nothing."""
    session = world.ada.open_session()
    for other in (world.mal, world.root):
        other.ok("CloseSession", shard=1, session=session)
    world.ada.ok("Put", key=b"a:k", stamp=stamp(session))
    world.ada.ok("CloseSession", shard=1, session=session)
    assert "SESSION_EXPIRED" == world.ada.outcome("Put", key=b"a:k", stamp=stamp(session, 2))


def test_no_client_can_use_a_session_of_the_redis_server(world: World) -> None:
    """The Redis server's sessions exist for no gRPC client, whether access control is on or off."""
    session = world.apply(OpenSession(Requester(REDIS_SERVER))).session
    for on, client in ((True, world.root), (False, world.root), (False, world.anonymous)):
        world.switch(on=on)
        assert "SESSION_EXPIRED" == client.outcome("Put", key=b"k", stamp=stamp(session))
        client.ok("CloseSession", shard=1, session=session)
    assert 1 == world.node.machines[ShardId(1)].session_count


def test_a_cached_value_is_not_returned_after_its_right_is_revoked(world: World) -> None:
    """An old stamp fetches its cached value neither with the old key, nor with an allowed key, form or namespace."""
    session = world.ada.open_session()
    world.ada.ok("Put", key=b"a:k", value=b"secret")
    first = {"key": b"a:k", "return_previous": True, "stamp": stamp(session)}
    assert b"secret" == world.ada.ok("Put", **first).previous.value
    world.auth.set_roles("ada", prefix_role(b"a:", Access.WRITE), prefix_role(b"b:"))
    assert DENIED == world.ada.outcome("Put", **first)
    assert "INVALID_REQUEST" == world.ada.outcome("Put", **first | {"key": b"b:k"})
    assert "INVALID_REQUEST" == world.ada.outcome("Put", **first | {"return_previous": False})
    world.auth.set_roles("ada", prefix_role(b"a:", namespace="other"))
    assert "SESSION_EXPIRED" == world.ada.outcome("Put", **first, namespace="other")


def test_a_stamp_is_refused_for_an_operation_that_its_reply_does_not_fit(world: World) -> None:
    """Reusing a stamp for another type of operation, or another form of transaction, is an invalid request."""
    session = world.ada.open_session()
    world.ada.ok("Put", key=b"a:k", stamp=stamp(session))
    assert "INVALID_REQUEST" == world.ada.outcome("Append", key=b"a:k", value=b"x", stamp=stamp(session))
    get = {"get": {"key": b"a:k"}}
    world.ada.ok("Transaction", then=[get], otherwise=[get], stamp=stamp(session, 2))
    assert "INVALID_REQUEST" == world.ada.outcome("Transaction", then=[get, get], stamp=stamp(session, 2))


# --- Leases -----------------------------------------------------------------------------------------------------------


def test_a_user_with_a_prefix_manages_her_own_lease(world: World) -> None:
    """The owner attaches keys to her lease, renews it, lists it and revokes it, and so may an administrator."""
    for manager in (world.ada, world.root):
        lease = world.ada.grant(b"a:{t}")
        manager.ok("Put", key=b"a:{t}k", value=b"v", lease=lease)
        assert HOUR_MS == manager.ok("KeepAlive", lease=lease).ttl_ms
        assert [b"a:{t}k"] == manager.ok("GetLease", lease=lease).keys
        assert manager.ok("RevokeLease", lease=lease).found
        assert b"" == world.ada.value(b"a:{t}k")


def attempts_on(user: User, lease: int) -> list[object]:
    """Tries everything with `lease` that `user` can try with the keys `m:{t}*`, and returns what the user learns."""
    put = {"key": b"m:{t}k", "lease": lease}
    return [
        user.seen("KeepAlive", lease=lease),
        user.seen("GetLease", lease=lease),
        user.seen("Put", **put),
        user.seen("CompareAndSwap", **put),
        user.seen("Transaction", then=[{"put": put}]),
        user.seen("Transaction", conditions=[{"key": b"m:{t}k", "exists": True}], otherwise=[{"put": put}]),
        user.ok("Batch", operations=[{"put": put}]).results[0].error,
        user.seen("RevokeLease", lease=lease),
    ]


@pytest.mark.parametrize(
    ("granted_to", "role"), [("ada", ""), ("ada", "readwrite"), ("ada", "operator"), ("anonymous", "")]
)
def test_a_foreign_lease_looks_like_a_missing_one(world: World, granted_to: str, role: str) -> None:
    """Another user's lease cannot be renewed, read, joined or revoked, and gives the replies of one that has ended."""
    world.switch(on=granted_to == "ada")
    owner = getattr(world, granted_to)
    lease = owner.grant(b"a:{t}")
    owner.ok("Put", key=b"a:{t}k", value=b"v", lease=lease)
    world.switch(on=True)
    world.auth.set_roles("mal", prefix_role(b"m:"), *role.split())
    foreign = attempts_on(world.mal, lease)
    assert [b"a:{t}k"] == world.root.ok("GetLease", lease=lease).keys
    assert world.root.ok("RevokeLease", lease=lease).found
    assert attempts_on(world.mal, lease) == foreign
    assert "LEASE_EXPIRED" == world.mal.outcome("Put", key=b"m:{t}k", lease=lease)


def test_a_lease_lists_only_the_keys_that_its_owner_may_read(world: World) -> None:
    """A user who may only write keeps a lease and revokes it, but does not see the names of its keys."""
    world.auth.set_roles("ada", prefix_role(b"a:", Access.WRITE), prefix_role(b"a:", namespace="other"))
    lease = world.ada.grant(b"a:{t}")
    world.ada.ok("Put", key=b"a:{t}hidden", lease=lease)
    world.ada.ok("Put", key=b"a:{t}shown", lease=lease, namespace="other")
    assert [b"a:{t}shown"] == world.ada.ok("GetLease", lease=lease).keys
    world.ada.ok("KeepAlive", lease=lease)
    assert world.ada.ok("RevokeLease", lease=lease).found


def test_a_lease_gives_no_right_that_was_revoked(world: World) -> None:
    """Without her rights, the owner neither keeps nor deletes leased keys, and can release a lock but not keep it."""
    lease, claim = world.ada.grant(b"a:{t}"), world.ada.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS).lease
    world.ada.ok("Put", key=b"a:{t}k", value=b"v", lease=lease)
    world.auth.set_roles("ada", prefix_role(b"a:", Access.READ))
    assert [DENIED] * 2 == [world.ada.outcome(method, lease=lease) for method in ("KeepAlive", "RevokeLease")]
    assert b"v" == world.ada.value(b"a:{t}k")
    assert DENIED == world.ada.outcome("KeepAlive", lease=claim)
    assert world.ada.ok("RevokeLease", lease=claim).found


# --- Switching access control on and off ------------------------------------------------------------------------------


def test_sessions_and_leases_outlast_switching_access_control(world: World) -> None:
    """A client that has its credentials beforehand keeps its cached replies and its lock, and nobody else gets them."""
    world.switch(on=False)
    session = world.ada.open_session()
    claim = world.ada.ok("Lock", name=b"a:{t}", ttl_ms=HOUR_MS).lease
    for on in (False, True, False, True):
        world.switch(on=on)
        assert 1 == world.ada.ok("Increment", key=b"a:n", stamp=stamp(session)).value
        world.ada.ok("KeepAlive", lease=claim)
        world.ada.ok("Put", key=b"a:{t}k", lease=claim)
    assert "LEASE_EXPIRED" == world.mal.outcome("KeepAlive", lease=claim)


def test_a_lease_without_an_owner_goes_to_a_user_who_could_have_made_it(world: World) -> None:
    """A lock that was taken before its user existed is still held after access control is on, and is then hers alone."""
    world.switch(on=False)
    eve = world.user(Login(ADDRESS))
    claim = eve.ok("Lock", name=b"e:{t}", ttl_ms=HOUR_MS).lease
    session = eve.open_session()
    eve.peer.login = world.auth.add_user("eve", prefix_role(b"e:"))
    world.switch(on=True)
    assert "SESSION_EXPIRED" == eve.outcome("Put", key=b"e:k", stamp=stamp(session))
    for role in (prefix_role(b"m:"), prefix_role(b"e:", Access.READ), prefix_role(b"e:", Access.WRITE)):
        world.auth.set_roles("mal", role)
        assert "LEASE_EXPIRED" == world.mal.outcome("KeepAlive", lease=claim)
    assert claim == eve.ok("ObserveLock", name=b"e:{t}", lease=claim).lease
    assert HOUR_MS == eve.ok("GetLease", lease=claim).ttl_ms
    eve.ok("KeepAlive", lease=claim)
    eve.ok("Put", key=b"e:{t}k", lease=claim)
    world.auth.set_roles("mal", "readwrite")
    assert "LEASE_EXPIRED" == world.mal.outcome("KeepAlive", lease=claim)


# --- Locks and fences -------------------------------------------------------------------------------------------------


def test_a_lock_needs_the_rights_of_a_key_in_its_namespace(world: World) -> None:
    """Each namespace has its own locks. Taking one needs the rights to read and write its name, and observing to read."""
    world.auth.set_roles("mal", prefix_role(b"a:", namespace="other"))
    held = world.ada.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS, value=b"ada")
    assert DENIED == world.mal.outcome("Lock", name=b"a:lock", ttl_ms=HOUR_MS)
    assert DENIED == world.mal.outcome("ObserveLock", name=b"a:lock")
    assert DENIED == world.mal.outcome("GrantLease", key=b"a:k", ttl_ms=HOUR_MS)
    world.mal.ok("GrantLease", key=b"a:k", ttl_ms=HOUR_MS, namespace="other")
    assert world.mal.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS, namespace="other").token
    world.auth.set_roles("mal", prefix_role(b"a:", Access.READ))
    assert DENIED == world.mal.outcome("Lock", name=b"a:lock", ttl_ms=HOUR_MS)
    seen = world.mal.ok("ObserveLock", name=b"a:lock", lease=held.lease)
    assert (b"ada", 0, 0, 0) == (seen.holder.value, seen.holder.waiting, seen.lease, seen.token)


def test_a_wait_for_a_lock_is_checked_again_when_it_ends(world: World) -> None:
    """A user who loses the right on a lock while waiting for it does not learn who holds it."""
    world.ada.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS)
    world.node.hold = True
    world.ada.send("ObserveLock", name=b"a:lock", wait_ms=1000)
    assert 1 == len(world.node.held)
    world.auth.set_roles("ada")
    world.node.release()
    assert DENIED == world.ada.received("ObserveLock")


def test_a_wait_for_a_lock_outlasts_switching_access_control_on(world: World) -> None:
    """A waiter whose password is not checked yet when its wait ends gets its response, and no error."""
    world.auth.await_users()
    ada = world.user(Login(ADDRESS, user="ada", secret=password_of("ada")))
    token = ada.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS).token
    world.node.hold = True
    ada.send("ObserveLock", name=b"a:lock", wait_ms=1000)
    world.switch(on=True)
    world.node.release()
    world.auth.scheduler.run()
    assert token == ada.received("ObserveLock").holder.token


def test_nobody_fences_out_the_holder_of_a_foreign_lock(world: World) -> None:
    """A huge token needs the rights on its lock, in every kind of write, and counts only in its own namespace."""
    world.auth.set_roles(
        "mal", prefix_role(b"m:"), prefix_role(b"a:", Access.READ), prefix_role(b"", namespace="other")
    )
    held = world.ada.ok("Lock", name=b"a:lock", ttl_ms=HOUR_MS)
    assert held.token == held.lease // SLOT_COUNT
    forged = {"lock": b"a:lock", "token": 2**62}
    write = {"key": b"m:{t}", "guard": forged}
    assert DENIED == world.mal.outcome("Put", **write)
    assert DENIED == world.mal.outcome("Delete", **write)
    assert DENIED == world.mal.outcome("Transaction", then=[{"get": {"key": b"m:{t}"}}], guard=forged)
    assert DENIED == world.mal.ok("Batch", operations=[{"put": write}]).results[0].error.reason
    world.mal.ok("Put", **write, namespace="other")
    own = {"key": b"a:{t}", "guard": {"lock": b"a:lock", "token": held.token}}
    world.ada.ok("Put", **own)
    assert "FENCED" == world.ada.outcome("Put", **own, namespace="other")


def test_refused_lookup_of_a_lease_proves_nothing_about_the_write(world: World) -> None:
    """WRONG_SHARD for the read that checks the rights is not passed on, since an earlier attempt may have been applied."""
    lease, session = world.ada.grant(b"a:k"), world.ada.open_session()
    world.node.fail = lambda _: WrongShard("split")
    assert "UNAVAILABLE" == world.ada.outcome("RevokeLease", lease=lease, stamp=stamp(session))
