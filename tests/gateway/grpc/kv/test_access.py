"""What users with rights on some keys see and change through batches, pipelines, scans, range deletes and watches."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.auth.login import Login
from raftcache.auth.roles import PREFIX_BYTES_MAX, Access, Role
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.gateway.grpc.kv.page_tokens import DELETE_RANGE_TOKEN, SCAN_TOKEN, DeleteRangeToken, ScanToken
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.model.ids import Index, Term
from raftcache.net.http2.grpc_wire import STATUS_NAMES
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.operations import PutMany, Scan
from raftcache.v1 import kv_pb2, lease_pb2, types_pb2
from tests.framework.auth import ADDRESS, AuthBench, password_of, prefix_role
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.caller import Caller, get_item, keys_in, pages_of, put_item
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.gateway.pipeline_client import Client
from tests.framework.nodes.cluster import InProcessCluster
from tests.framework.nodes.watch_stream import Stream

PREFIXES = (b"b:", b"c\xff", b"empty:", b"m:", b"\xff")
ROLES = [prefix_role(prefix) for prefix in PREFIXES]
OWN = sorted([b"b:", b"c\xff", b"c\xff\xff", b"\xff", b"\xff\xff1", *[b"m:%02d" % number for number in range(40)]])
FOREIGN = [b"a-secret", b"b", b"b;secret", b"c\xfesecret", b"d", b"m", b"m;", b"m;secret", b"\xfe\xffsecret"]
"""Keys outside of `PREFIXES`, most of them right beside one."""


class Scene:
    """A node with the keys `OWN` and `FOREIGN`, and with callers for the administrator and for the user `ada`."""

    def __init__(self, *roles: str | Role) -> None:
        self.clock = ManualClock()
        self.node, self.auth = MemoryNode(), AuthBench(self.clock)
        self.soon: list[Callable[[], None]] = []
        self.gateway = replace(self.node.gateway(auth=self.auth), budget=SharedBudget(self.clock, self.soon.append))
        self.login = self.auth.add_user("ada", *(roles or ROLES), expires_ms=self.clock.wall_ms() + 1_000)
        self.ada = Caller(self.node, self.gateway, self.login)
        self.root = Caller(self.node, self.gateway, Login(ADDRESS, secret=self.auth.tokens["root"]))
        self.root.batch(*[put_item(key, b"v") for key in OWN + FOREIGN])
        self.node.submitted.clear()

    def run_deferred(self) -> None:
        """Runs the work that the gateway has left for later event-loop iterations."""
        while self.soon:
            self.soon.pop(0)()


def delete_user(scene: Scene) -> None:
    scene.auth.change(lambda table: table.without_user("ada"))


def expire_token(scene: Scene) -> None:
    scene.clock.advance_ms(1_000)
    scene.auth.authorizer.tick()


def expire_table(scene: Scene) -> None:
    scene.auth.authorizer.set_table(scene.auth.authorizer.table, TableState.EXPIRED)
    scene.auth.authorizer.tick()


SIGN_OUTS = pytest.mark.parametrize(
    ("sign_out", "reason"),
    [(delete_user, "UNAUTHENTICATED"), (expire_token, "UNAUTHENTICATED"), (expire_table, "UNAVAILABLE")],
)


def codes_of(ends: list[ErrorStatus | None]) -> list[str]:
    return [STATUS_NAMES[0 if end is None else end.code] for end in ends]


def reasons_of(client: Client) -> list[list[str]]:
    """Returns the error reason of each operation, or "" for a success, for each response of a pipeline."""
    return [[result.error.reason for result in response.results] for response in client.received]


def before_switching_on(password: bytes) -> tuple[Scene, Login]:
    """Returns a scene whose access control is off, and a login of `ada` with a password that was never checked."""
    scene = Scene()
    scene.auth.await_users()
    return scene, Login(ADDRESS, user="ada", secret=password)


# --- Refusals ---------------------------------------------------------------------------------------------------------


def test_a_refusal_names_user_and_right_and_is_the_same_for_an_absent_key() -> None:
    """The refusal of a key that exists equals that of one that does not, and holds neither key."""
    ada = Scene().ada
    present, absent = [ada.answer("Get", kv_pb2.GetRequest(key=key)) for key in (b"a-secret", b"a-nothing")]
    assert isinstance(present, ErrorStatus)
    assert "user ada may not read this key in namespace 'default'" == present.message
    assert present == absent


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("Get", kv_pb2.GetRequest(key=b"k", namespace="shop")),
        ("Delete", kv_pb2.DeleteRequest(key=b"k", namespace="shop")),
        ("Scan", kv_pb2.ScanRequest(namespace="shop")),
        ("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"k", namespace="shop")),
        ("RandomKey", kv_pb2.RandomKeyRequest(namespace="shop")),
        ("Batch", kv_pb2.BatchRequest(operations=[put_item(b"k", b"v")], namespace="shop")),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_foreign_namespace_looks_the_same_whether_it_exists_or_not(method: str, message: Any) -> None:
    """Only a user with a right in a namespace is told that it does not exist."""
    scene = Scene(prefix_role(b"", namespace="default"))
    missing = scene.ada.answer(method, message)
    assert "PERMISSION_DENIED" in str(missing)
    assert "NAMESPACE_NOT_FOUND" in str(scene.root.answer(method, message))
    scene.node.namespaces = scene.node.namespaces.with_new("shop", NamespaceChange())
    assert missing == scene.ada.answer(method, message)
    assert [] == scene.node.submitted


def test_an_operation_is_authorized_in_its_own_namespace_not_in_that_of_its_batch() -> None:
    """An item that names another namespace than its batch, alone or inside a transaction, gets no right from the batch."""
    scene = Scene(prefix_role(b"", namespace="shop"), prefix_role(b"m:", namespace="default"))
    scene.node.namespaces = scene.node.namespaces.with_new("shop", NamespaceChange())
    elsewhere = kv_pb2.Operation(get=kv_pb2.GetRequest(key=b"a-secret", namespace="default"))
    items = [
        elsewhere,
        kv_pb2.Operation(transaction=kv_pb2.TransactionRequest(then=[get_item(b"a-secret")], namespace="default")),
        kv_pb2.Operation(transaction=kv_pb2.TransactionRequest(then=[elsewhere])),
    ]
    response: Any = scene.ada.reply("Batch", kv_pb2.BatchRequest(operations=items, namespace="shop"))
    reasons = [result.error.reason for result in response.results]
    assert ["PERMISSION_DENIED", "PERMISSION_DENIED", "INVALID_REQUEST"] == reasons
    assert [] == scene.node.submitted


# --- Batches and pipelines --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stamped", [False, True])
def test_one_foreign_key_keeps_plain_puts_from_being_merged(stamped: bool) -> None:
    """The foreign put of a batch is refused and audited once, although it sorts between two keys that are allowed."""
    scene = Scene()
    puts = [put_item(key, b"new") for key in (b"b:1", b"d", b"m:1")]
    for number, item in enumerate(puts if stamped else [], 1):
        item.put.stamp.CopyFrom(types_pb2.SessionStamp(session=5, sequence=number, first_unacked=1))
    assert [False, True, False] == [each.error.reason == "PERMISSION_DENIED" for each in scene.ada.batch(*puts)]
    assert [b"b:1", b"m:1"] == sorted(each.operation.accesses()[0].lo for each in scene.node.requests)
    assert 1 == sum("PERMISSION_DENIED" in line for line in scene.auth.audit_lines)


def test_plain_puts_within_the_prefixes_are_merged() -> None:
    """A user with prefixes still gets one request per shard for a batch of plain puts."""
    scene = Scene()
    assert all(each.put.succeeded for each in scene.ada.batch(*[put_item(key, b"new") for key in OWN]))
    assert {PutMany} == {type(each.operation) for each in scene.node.requests}


def test_each_batch_of_a_pipeline_has_the_rights_of_its_moment() -> None:
    """A revoked prefix is refused from the next batch on, and the stream goes on for the other prefixes."""
    scene = Scene()
    client = Client(scene.node, gateway=scene.gateway, login=scene.login)
    client.request(1, get_item(b"b:"), get_item(b"m:00"))
    scene.auth.set_roles("ada", prefix_role(b"m:"))
    client.request(2, get_item(b"b:"), get_item(b"m:00"))
    assert ([["", ""], ["PERMISSION_DENIED", ""]], []) == (reasons_of(client), client.ends)


@SIGN_OUTS
def test_a_pipeline_ends_after_its_running_batches_when_its_user_is_signed_out(sign_out: Any, reason: str) -> None:
    """The stream reads no more, and ends with details only after the batch in flight has its response."""
    scene = Scene()
    client = Client(scene.node, gateway=scene.gateway, login=scene.login)
    scene.node.hold = True
    client.request(1, put_item(b"m:1", b"v"))
    sign_out(scene)
    assert (False, []) == (client.stream.reading, client.ends)
    scene.node.release()
    assert ([1], [reason]) == (client.answered, codes_of(client.ends))


@pytest.mark.parametrize(("password", "reason"), [(password_of("ada"), ""), (b"a wrong one", "UNAUTHENTICATED")])
def test_a_batch_waits_for_the_password_check_when_access_control_is_switched_on(password: bytes, reason: str) -> None:
    """The operations that are left of a batch are decided by the password, instead of failing as OVERLOADED."""
    scene, login = before_switching_on(password)
    gateway = replace(scene.gateway, limits=replace(scene.gateway.limits, in_flight_bytes_max=400))
    ada, scene.node.hold = Caller(scene.node, gateway, login), True
    with pytest.raises(KeyError):  # There is no response yet: the memory limit lets one operation run at a time.
        ada.batch(get_item(b"m:none"), get_item(b"m:none"))
    scene.auth.change(lambda table: table.with_enabled(True))
    scene.node.hold = False
    scene.node.release()
    assert {} == ada.sink.answers
    scene.auth.scheduler.run()
    response = ada.sink.answers[0]
    assert isinstance(response, bytes)
    assert ["", reason] == [result.error.reason for result in kv_pb2.BatchResponse.FromString(response).results]


def waiting_batch(scene: Scene, login: Login) -> Client:
    """Returns a pipeline whose batch has its first put in flight. Each later operation waits for the one before it."""
    client, scene.node.hold = Client(scene.node, gateway=scene.gateway, login=login), True
    client.request(1, put_item(b"m:1", b"first"), get_item(b"m:1"), put_item(b"m:1", b"last"), get_item(b"m:1"))
    assert 1 == len(scene.node.requests)
    scene.node.hold = False
    return client


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reasons"),
    [
        (delete_user, ["UNAUTHENTICATED"] * 3),
        (expire_token, ["UNAUTHENTICATED"] * 3),
        (expire_table, ["UNAVAILABLE"] * 3),
        (lambda scene: scene.auth.set_roles("ada", "readonly"), ["", "PERMISSION_DENIED", ""]),
        (lambda scene: scene.auth.set_roles("ada", prefix_role(b"m")), [""] * 3),
    ],
)
def test_operations_that_wait_for_their_slot_are_authorized_again(change: Any, reasons: list[str]) -> None:
    """A batch that alternately writes and reads one key would otherwise go on for many seconds after a revocation."""
    scene = Scene()
    client = waiting_batch(scene, scene.login)
    change(scene)
    scene.node.release()
    scene.run_deferred()
    assert [["", *reasons]] == reasons_of(client)
    assert 1 + reasons.count("") == len(scene.node.requests)
    assert (0, 0) == (scene.gateway.batch_requests.total, scene.gateway.in_flight.total)


@pytest.mark.parametrize(("password", "reason"), [(password_of("ada"), ""), (b"a wrong one", "UNAUTHENTICATED")])
def test_operations_that_wait_for_their_slot_also_wait_for_the_password_check(password: bytes, reason: str) -> None:
    """When access control is switched on, they neither run unchecked nor fail as OVERLOADED."""
    scene, login = before_switching_on(password)
    client = waiting_batch(scene, login)
    scene.auth.change(lambda table: table.with_enabled(True))
    scene.node.release()
    assert 1 == len(scene.node.requests)
    scene.auth.scheduler.run()
    scene.run_deferred()
    assert [["", *[reason] * 3]] == reasons_of(client)


def test_waiting_operations_fail_as_overloaded_if_the_password_cannot_be_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If hashing lacks memory, the password stays unchecked. The batch must not wait for it for ever."""
    scene, login = before_switching_on(password_of("ada"))
    client, scheduler = waiting_batch(scene, login), scene.auth.scheduler
    monkeypatch.setattr(scheduler, "run_in_thread", lambda _, done: scheduler.pending.append(lambda: done(None)))
    scene.auth.change(lambda table: table.with_enabled(True))
    scene.node.release()
    while scheduler.pending:
        scheduler.run()
        scene.run_deferred()
    assert [["", *["OVERLOADED"] * 3]] == reasons_of(client)


def test_waiting_operations_that_become_ready_together_are_each_decided_and_audited() -> None:
    """Two refusals and an allowed read in one iteration all get their results, and the audit log names the method."""
    scene = Scene()
    client, scene.node.hold = Client(scene.node, gateway=scene.gateway, login=scene.login), True
    keys = (b"b:1", b"m:1", b"b:2")
    client.request(1, *[put_item(key, b"v") for key in keys], *[get_item(key) for key in keys])
    scene.auth.set_roles("ada", prefix_role(b"m:"))
    scene.node.hold = False
    scene.node.release()
    scene.run_deferred()
    assert [["", "", "", "PERMISSION_DENIED", "", "PERMISSION_DENIED"]] == reasons_of(client)
    assert {True} == {"Get" in line for line in scene.auth.audit_lines if "PERMISSION_DENIED" in line}


@pytest.mark.interpreted
def test_a_pipeline_with_refusals_waits_only_once_for_the_time_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The budget's queue has no limit, so further replies or batches must not add entries to it."""
    scene, deferred = Scene(), list[Callable[[], None]]()
    client = waiting_batch(scene, scene.login)
    monkeypatch.setattr(SharedBudget, "defer", lambda _, resume: deferred.append(resume))
    scene.auth.set_roles("ada", prefix_role(b"b:"))
    scene.node.release()
    client.request(2, get_item(b"b:"))
    assert 1 == len(deferred)


def test_a_batch_that_waits_for_the_time_budget_submits_what_it_has_checked() -> None:
    """Only a password check holds back operations that are ready. Lack of time delays just those not yet parsed."""
    scene = Scene()
    gateway = replace(scene.gateway, budget=SharedBudget(scene.clock, scene.soon.append, budget_ns=0))
    client = Client(scene.node, gateway=gateway, login=scene.login)
    client.request(1, get_item(b"b:"), get_item(b"m:00"))
    assert 1 == len(scene.node.requests)
    scene.run_deferred()
    assert [["", ""]] == reasons_of(client)


def test_a_waiting_put_loses_the_right_to_use_the_leases_of_others() -> None:
    """An administrator who is demoted while her put waits may still write its key, but only with a lease of her own."""
    scene = Scene("admin")
    granted = scene.root.answer("GrantLease", lease_pb2.GrantLeaseRequest(key=b"m:1", ttl_ms=60_000))
    assert isinstance(granted, bytes)
    put = put_item(b"m:1", b"v")
    put.put.lease = lease_pb2.GrantLeaseResponse.FromString(granted).lease
    client, scene.node.hold = Client(scene.node, gateway=scene.gateway, login=scene.login), True
    client.request(1, put, get_item(b"m:1"), put)
    scene.auth.set_roles("ada", prefix_role(b"m:"))
    scene.node.hold = False
    scene.node.release()
    assert [["", "", "LEASE_EXPIRED"]] == reasons_of(client)


def test_a_waiting_put_leaves_the_session_of_the_user_whose_certificate_has_moved() -> None:
    """Once the connection's certificate names another user, its put may not run in the former user's session."""
    scene, login = Scene(), Login(ADDRESS, certificate_names=("app.test",))
    scene.auth.add_user("bob", *ROLES)

    def give_certificate(name: str) -> None:
        scene.auth.change(lambda t: t.with_changed_user(name, replace(t.user(name), certificate_name="app.test")))

    give_certificate("ada")
    opened: Any = Caller(scene.node, scene.gateway, login).reply("OpenSession", kv_pb2.OpenSessionRequest(key=b"m:1"))
    put = put_item(b"m:1", b"v")
    put.put.stamp.CopyFrom(types_pb2.SessionStamp(session=opened.session, sequence=1, first_unacked=1))
    client, scene.node.hold = Client(scene.node, gateway=scene.gateway, login=login), True
    client.request(1, get_item(b"m:1"), put)
    delete_user(scene)
    give_certificate("bob")
    scene.node.hold = False
    scene.node.release()
    assert [["", "SESSION_EXPIRED"]] == reasons_of(client)


# --- Scans, counts, random keys and range deletes ---------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 7, 0])
@pytest.mark.parametrize(("lo", "hi"), [(b"", b""), (b"b;", b"m:17"), (b"m:30", b""), (b"a", b"d")])
def test_scans_and_counts_show_exactly_the_readable_keys(lo: bytes, hi: bytes, limit: int) -> None:
    """Over all pages a user gets each key of its prefixes once, and no shard is asked for any other."""
    scene = Scene()
    expected = [key for key in OWN if lo <= key and (not hi or key < hi)]
    pages = pages_of(scene.ada, lo=lo, hi=hi, limit=limit)
    counts = pages_of(scene.ada, lo=lo, hi=hi, limit=limit, count_only=True)
    assert (expected, len(expected)) == (keys_in(pages), sum(page.count for page in counts))
    assert not any(b"secret" in page.next_page_token for page in pages + counts)
    for request in scene.node.requests:
        scan = request.operation
        assert isinstance(scan, Scan)
        assert not [key for key in FOREIGN if scan.lo <= key and (scan.hi is None or key < scan.hi)]


@pytest.mark.slow
@pytest.mark.parametrize("count_only", [False, True])
@pytest.mark.parametrize("start", FOREIGN)
def test_a_forged_page_token_leads_to_no_foreign_key(start: bytes, count_only: bool) -> None:
    """A token that starts at a foreign key gives the same page as one that starts at the next readable key."""
    ada = Scene().ada

    def page(key: bytes) -> bytes | ErrorStatus:
        token = SCAN_TOKEN.encode(ScanToken(count_only, 0, [((0, SLOT_COUNT), key)]))
        return ada.answer("Scan", kv_pb2.ScanRequest(page_token=token, count_only=count_only))

    assert isinstance(page(start), bytes)
    assert page(min(prefix for prefix in PREFIXES if prefix > start)) == page(start)


def test_a_page_token_keeps_no_revoked_right() -> None:
    """A scan cannot be continued after its prefix was revoked."""
    scene = Scene()
    token = pages_of(scene.ada, lo=b"m:", hi=b"m;", limit=30)[0].next_page_token
    scene.auth.set_roles("ada", prefix_role(b"b:"))
    assert "PERMISSION_DENIED" == scene.ada.refused("Scan", kv_pb2.ScanRequest(lo=b"m:", hi=b"m;", page_token=token))


def test_random_keys_are_readable_ones() -> None:
    """Random keys come from all of the user's prefixes that have keys, and from nowhere else."""
    scene = Scene()
    drawn = set()
    for _ in range(100):
        scene.node.clock.advance_ns(1)  # type: ignore[attr-defined]
        drawn.add(scene.ada.reply("RandomKey", kv_pb2.RandomKeyRequest()).key)  # type: ignore[attr-defined]
    assert drawn <= set(OWN)
    assert {b"b", b"c", b"m", b"\xff"} == {key[:1] for key in drawn}
    assert len([key for key in drawn if key.startswith(b"m:")]) > 10
    scene.auth.set_roles("ada", prefix_role(b"empty:"))
    assert kv_pb2.RandomKeyResponse() == scene.ada.reply("RandomKey", kv_pb2.RandomKeyRequest())


def test_an_expired_random_key_is_not_replaced_by_a_foreign_one() -> None:
    """The search for a live key after an expired pick ends with the user's prefix."""
    scene = Scene(prefix_role(b"empty:"))
    scene.root.batch(*[put_item(b"%b%d" % (stem, number), b"") for stem in (b"a", b"f") for number in range(9)])
    scene.ada.put(b"empty:1", b"", ttl_ms=1)
    for machine in scene.node.machines.values():
        machine.apply(Index(machine.applied_index + 1), Term(1), encode_batch([], proposed_ms=5))
    assert kv_pb2.RandomKeyResponse() == scene.ada.reply("RandomKey", kv_pb2.RandomKeyRequest())


def test_a_scan_shows_nothing_of_long_keys_next_to_the_longest_prefixes() -> None:
    """Neither its entries nor its tokens come from keys that differ only in the last byte of a grant's prefix."""
    prefixes = [b"x" * (PREFIX_BYTES_MAX - 1) + end for end in (b"a", b"b", b"c", b"d")]
    scene = Scene(prefix_role(prefixes[0]), prefix_role(prefixes[2]))
    keys = [prefix + b"%d" % number for prefix in prefixes for number in range(9)]
    scene.root.batch(*[put_item(key, b"v") for key in keys])
    pages = pages_of(scene.ada, limit=2)
    assert keys[:9] + keys[18:27] == sorted(keys_in(pages))
    assert not [page for page in pages for prefix in prefixes[1::2] if prefix in page.next_page_token]


def test_a_range_delete_stays_in_its_range_whatever_its_token_says() -> None:
    """Tokens that start before or behind the range delete and count only keys of the range."""
    scene = Scene()
    deleted = 0
    for start in (b"m;", b"\xfe", b""):
        for slots in scene.ada.node.owners.values():
            token = DELETE_RANGE_TOKEN.encode(DeleteRangeToken(0, [(slots, 1 << 60)], start))
            step: Any = scene.ada.reply("DeleteRange", kv_pb2.DeleteRangeRequest(lo=b"m:", hi=b"m;", token=token))
            deleted += step.deleted
    assert 40 == deleted
    assert sorted(key for key in OWN + FOREIGN if not key.startswith(b"m:")) == keys_in(pages_of(scene.root))


# --- Watches ----------------------------------------------------------------------------------------------------------


def watch_stream(scene: Scene, login: Login | None = None) -> tuple[InProcessCluster, Stream]:
    nodes = InProcessCluster(1)
    return nodes, Stream(nodes.lead(), scene.gateway, login or scene.login)


def put_all(nodes: InProcessCluster, keys: list[bytes]) -> None:
    for key in keys:
        nodes.put(nodes.lead(), key, b"v")


def test_a_watch_reports_only_readable_keys_also_from_an_old_position() -> None:
    """An open end, a wide prefix or a resume position shows no foreign change (etcd CVE-2026-73499)."""
    nodes, stream = watch_stream(Scene())
    start = stream.watch(0, previous=True).last.position
    stream.watch(1, lo=b"m:").watch(2, prefix=b"c").watch(3, key=b"m;").watch(4, prefix=b"a")
    own = [b"b:", b"c\xff\xff", b"m:1", b"\xff\xff1"]
    put_all(nodes, FOREIGN + own + FOREIGN)
    stream.watch(5, position=start)
    assert [own, own[2:], own[1:2], [], [], own] == [stream.keys(watch_id) for watch_id in range(6)]
    refused = {response.watch_id: response.error.reason for response in stream.read() if response.ended}
    assert {3: "PERMISSION_DENIED", 4: "PERMISSION_DENIED"} == refused


def test_a_watcher_ends_when_its_user_loses_any_of_its_keys() -> None:
    """Watchers that cover a revoked prefix end at the authorizer's next tick, and the others go on."""
    scene = Scene()
    nodes, stream = watch_stream(scene)
    stream.watch(0).watch(1, prefix=b"b:").watch(2, prefix=b"m:")
    scene.auth.set_roles("ada", *ROLES, prefix_role(b"more:"))
    assert not any(response.ended for response in stream.read())
    scene.auth.set_roles("ada", prefix_role(b"m:"), prefix_role(b"b:", Access.WRITE))
    put_all(nodes, [b"b:1", b"m:1"])
    ended = {response.watch_id: response.error.reason for response in stream.read() if response.ended}
    assert {0: "PERMISSION_DENIED", 1: "PERMISSION_DENIED"} == ended
    assert ([[], [], [b"m:1"]], []) == ([stream.keys(watch_id) for watch_id in range(3)], stream.finished)


def test_a_watcher_of_a_temporary_namespace_ends_with_the_right_to_administer_it() -> None:
    """The user keeps all keys of the other namespaces, and their watchers."""
    scene, name = Scene("admin"), "shop.restoring-0123abcd"
    scene.node.namespaces = scene.node.namespaces.with_new(name, NamespaceChange())
    _, stream = watch_stream(scene)
    assert not any(response.ended for response in stream.watch(0).watch(1, namespace=name).read())
    scene.auth.set_roles("ada", "readwrite")
    assert {1: "PERMISSION_DENIED"} == {each.watch_id: each.error.reason for each in stream.read() if each.ended}


def test_a_watch_on_a_paused_node_waits_for_the_missed_revocation() -> None:
    """The node may hear of a later write first. A watcher that has kept its rights misses nothing."""
    scene = Scene()
    nodes, stream = watch_stream(scene)
    stream.watch(0, prefix=b"b:").watch(1, prefix=b"m:")
    scene.gateway.authorizer.hold_from(1)
    scene.clock.advance_ms(1)
    put_all(nodes, [b"b:1", b"m:1"])
    scene.auth.set_roles("ada", prefix_role(b"m:"))
    scene.gateway.authorizer.hold_from(0)
    assert [[], [b"m:1"]] == [stream.keys(0), stream.keys(1)]


@pytest.mark.slow
@SIGN_OUTS
def test_a_watch_stream_ends_when_its_user_is_signed_out(sign_out: Any, reason: str) -> None:
    """All watchers end with a position to resume from, however many they are, and then the stream does."""
    scene = Scene()
    nodes, stream = watch_stream(scene)
    for watch_id in range(70):
        stream.watch(watch_id, prefix=b"m:")
    sign_out(scene)
    put_all(nodes, [b"m:1"])
    last = stream.read()[70:]
    assert [(True, reason, True)] * 70 == [(each.ended, each.error.reason, bool(each.position)) for each in last]
    assert [reason] == codes_of(stream.finished)


@pytest.mark.parametrize(
    ("password", "keys", "ends"), [(password_of("ada"), [b"m:1"], []), (b"a wrong one", [], ["UNAUTHENTICATED"])]
)
def test_a_watch_pauses_for_the_password_check_when_access_control_is_switched_on(
    password: bytes, keys: list[bytes], ends: list[str]
) -> None:
    """No event is sent while the password is unchecked, and none is lost if it is right."""
    scene, login = before_switching_on(password)
    nodes, stream = watch_stream(scene, login)
    stream.watch(prefix=b"m:")
    scene.auth.change(lambda table: table.with_enabled(True))
    put_all(nodes, [b"m:1"])
    assert [] == stream.keys()
    scene.auth.scheduler.run()
    assert (keys, ends) == (stream.keys(), codes_of(stream.finished))


@pytest.mark.parametrize("bounds", [{"lo": b"\0"}, {"hi": b"\xff"}, {"lo": b"\0", "hi": b"\xff\xff"}])
def test_each_usual_range_of_all_keys_needs_the_right_to_flush(bounds: dict[str, bytes]) -> None:
    """The rights to read and write them all are not enough."""
    refusal = Scene(prefix_role(b"")).ada.answer("DeleteRange", kv_pb2.DeleteRangeRequest(**bounds))
    assert "may not flush" in refusal.message
