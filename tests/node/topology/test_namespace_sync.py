"""Flushes, drops and renames that some nodes or shards do not hear of."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import LimitsSection
from raftcache.errors import (
    NamespaceChanged,
    NamespaceNotFound,
    Overloaded,
    PreconditionFailed,
    PutResultsDiffer,
    Unavailable,
)
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.model.ids import ShardId
from raftcache.shard.request import Request
from raftcache.shard.routing.forwarding import decode_requests
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in
from raftcache.statemachine.operations import (
    Get,
    GrantLease,
    KeepAlive,
    Lock,
    Operation,
    Put,
    PutMany,
    RevokeLease,
    WriteResult,
)
from raftcache.v1 import kv_pb2
from tests.framework.gateway.memory_node import CollectingSink, call_of
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import CATALOG, InProcessNode, PendingRequest, administer
from tests.framework.statemachine.shard import token

NAME, COPY, OLD = "redis-0", "redis-1", "redis-2"


class Scene:
    """Three nodes. Database 0 has `price = old`, and database 1, of the other kind, `price = new`."""

    def __init__(self, kind: str = "pinned", shards: int = 1) -> None:
        self.servers = RedisServers(3, shards=shards, kind=kind)
        self.nodes = self.servers.nodes
        self.catalog, self.leader, self.third = self.nodes
        self.nodes.make_leader(self.catalog, CATALOG)
        self.nodes.make_leader(self.leader)
        self.admin("create", COPY, NamespaceChange(pinned=kind != "pinned"))
        self.wire = self.servers.connect(self.leader)
        self.wire.pipeline("SELECT 1", "SET price new", "SELECT 0", "SET price old")

    def admin(self, method: str, *arguments: object, **options: object) -> Any:
        return administer(self.nodes, getattr(self.catalog.administration.namespaces, method)(*arguments, **options))

    def convert(self, versions: dict[str, object] | None = None) -> None:
        self.admin("replace", NAME, replacement=COPY, old_name=OLD, **versions or {})

    def versions(self) -> dict[str, object]:
        found = {each.namespace.name: each for each in self.admin("describe", "")}
        return {"if_version": found[NAME].version, "replacement_number": found[COPY].namespace.number}

    def run(self, operation: Operation) -> Any:
        asked = PendingRequest(request := Request(None, operation, operation.check(LimitsSection()), 1 << 60))
        self.leader.engine.submit([request], asked)
        self.nodes.tick(2)
        return asked.result

    def old_keys(self) -> object:
        return self.servers.connect(self.leader).pipeline("SELECT 2", "KEYS *")[1]


def keep_metadata_from(node: InProcessNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node.engine.topology.metadata_cache, "adopt", lambda document: None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pinned", "sharded"])
def test_a_node_that_missed_a_conversion_never_uses_the_original(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each way in which a Redis command travels is refused under the old mapping, and repeated under the new one."""
    scene = Scene(kind)
    keep_metadata_from(scene.third, monkeypatch)
    scene.convert()
    pipelines = [["GET price"], ["GETRANGE price 0 9"], ["SET a 1"], ["SET b 1", "SET c 1"], ["INCR d"], ["HSET e f 1"]]
    wires = [scene.servers.connect(scene.third) for _ in pipelines]
    for wire, commands in zip(wires, pipelines, strict=True):
        wire.send(*commands)
    for _ in range(5):
        scene.servers.tick()
    assert not any(wire.received for wire in wires)
    monkeypatch.undo()
    replies = [wire.replies(len(commands))[-1] for wire, commands in zip(wires, pipelines, strict=True)]
    assert [b"new", b"new", b"OK", b"OK", 1, 1] == replies
    assert (6, [b"price"]) == (scene.wire.call("DBSIZE"), scene.old_keys())


@pytest.mark.slow
def test_a_request_without_an_epoch_gets_that_of_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader does not put its own, newer epoch in its place."""
    scene = Scene()
    keep_metadata_from(scene.third, monkeypatch)
    scene.convert()
    put = Put(b"k", b"v", namespace=scene.third.engine.metadata.namespaces.named(NAME).number)
    assert isinstance(scene.nodes.ask(scene.third, put).result, NamespaceChanged)


@pytest.mark.slow
def test_an_outdated_command_is_not_committed_along_with_current_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader runs the three commands in one batch, because they name the same number."""
    scene = Scene()
    keep_metadata_from(scene.third, monkeypatch)
    scene.convert()
    wires = [scene.servers.connect(node) for node in (scene.catalog, scene.third, scene.catalog)]
    for wire in wires[::2]:
        wire.call("SELECT 2")
    scene.servers.send_together(["HSET h a 1"], ["HSET h b 1"], ["HSET h c 1"], wires=wires)
    monkeypatch.undo()
    assert [[1]] * 3 == [wire.replies(1) for wire in wires]
    assert ([b"b"], 2) == (scene.wire.call("HKEYS h"), wires[0].call("HLEN h"))


@pytest.mark.slow
def test_keys_that_is_retried_after_a_conversion_lists_the_new_database() -> None:
    """It has looked the database up before the conversion, and its node has the new mapping at the retry."""
    scene = Scene()
    scene.wire.call("SET only-old 1")
    scene.third.forward_all_reads()
    wire = scene.servers.connect(scene.third)
    scene.nodes.hold_calls = lambda call: call.kind == FORWARD.number and not scene.nodes.held
    wire.send("KEYS *")
    scene.nodes.run()
    (scan,) = scene.nodes.held
    scene.convert()
    scan.answer(Overloaded("try again"))
    assert [[b"price"]] == wire.replies(1)


@pytest.mark.slow
def test_a_range_delete_spares_the_original_of_a_conversion() -> None:
    """It has listed the keys before the conversion, and its node has the new mapping when it deletes them."""
    scene, sink, listed = Scene(), CollectingSink(), []
    submit = KvService(scene.servers.by_node[scene.third].env.gateway).attach(sink)
    request = kv_pb2.DeleteRangeRequest(lo=b"a", namespace=NAME)
    scene.third.forward_all_reads()
    submit([call_of("DeleteRange", request.SerializeToString(), 0)])
    scene.nodes.run()
    request.token = kv_pb2.DeleteRangeResponse.FromString(sink.answers[0]).next_token
    scene.nodes.hold_calls = lambda call: call.kind == FORWARD.number and not scene.nodes.held
    submit([call_of("DeleteRange", request.SerializeToString(), 1)])
    scene.nodes.run()
    (scan,) = scene.nodes.held
    scene.nodes.let_go(replace(scan, on_reply=listed.append))
    scene.nodes.run()
    scene.convert()
    scan.answer(*listed)
    scene.servers.until(lambda: 1 in sink.answers)
    assert [b"price"] == scene.old_keys()
    assert "renamed" in sink.answers[1].message


def test_a_repeated_flush_spares_the_original_of_a_conversion() -> None:
    """The conversion overtakes the flush's write to the catalog, so the flush tries again with the old number."""
    scene = Scene()
    nodes, wire = scene.nodes, scene.servers.connect(scene.third)
    nodes.hold_calls = lambda call: (
        call.kind == FORWARD.number and not nodes.held and decode_requests(call.payload, 0)[1][0].operation.writes()
    )
    wire.send("FLUSHDB")
    scene.servers.until(lambda: bool(nodes.held))
    scene.convert()
    nodes.let_go(*nodes.held)
    assert "renamed or replaced" in str(wire.replies(1))
    assert (b"new", [b"price"]) == (scene.wire.call("GET price"), scene.old_keys())


@pytest.mark.slow
@pytest.mark.parametrize("commands", [["SET price 1"], ["FLUSHDB", "SET price 1"]], ids=["timeout", "flush"])
def test_a_conversion_fails_if_its_suspension_has_ended(commands: list[str]) -> None:
    """A write that is acknowledged while the conversion stalls between its two phases stays readable."""
    scene = Scene()

    async def write_during_suspension() -> None:
        while not scene.catalog.engine.metadata.namespaces.suspensions():  # noqa: ASYNC110 - no event tells of it
            await asyncio.sleep(0)
        scene.nodes.tick(3)
        assert b"OK" == scene.wire.pipeline(*commands)[-1]

    async def convert() -> None:
        writing = asyncio.ensure_future(write_during_suspension())
        with pytest.raises(Unavailable, match="flushed or resumed"):
            await scene.catalog.administration.namespaces.replace(NAME, replacement=COPY, old_name=OLD)
        await writing

    administer(scene.nodes, convert())
    assert b"1" == scene.wire.call("GET price")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pinned", "sharded"])
def test_readers_and_waiting_workers_outlast_a_conversion(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their commands were grouped for the other kind of database, and still keep their order."""
    scene = Scene(kind)
    reader, worker, tagged = [scene.servers.connect(scene.third) for _ in range(3)]
    worker.send("BLPOP jobs 0")
    tagged.send("BLPOP {q}1 {q}2 0")
    scene.servers.tick()
    keep_metadata_from(scene.third, monkeypatch)
    scene.convert()
    reader.send("MGET a price {price}b", "EXISTS price a", "SET a 1")
    scene.servers.tick()
    monkeypatch.undo()
    assert [[None, b"new", None], 1, b"OK"] == reader.replies(3)
    for _ in range(5):
        scene.servers.tick()
    scene.wire.pipeline("RPUSH jobs x", "RPUSH {q}2 y")
    assert [[b"jobs", b"x"], [b"{q}2", b"y"]] == worker.replies(1) + tagged.replies(1)


@pytest.mark.slow
def test_a_conversion_ends_the_commands_that_need_one_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would no longer be atomic."""
    scene = Scene()
    keep_metadata_from(scene.third, monkeypatch)
    pipelines = [["BLPOP a b 0"], ["MSET a 1 b 1"], ["MULTI", "GET a", "GET b", "EXEC"]]
    wires = [scene.servers.connect(scene.third) for _ in pipelines]
    scene.convert()
    for wire, commands in zip(wires, pipelines, strict=True):
        wire.send(*commands)
    scene.servers.tick()
    monkeypatch.undo()
    for wire, commands in zip(wires, pipelines, strict=True):
        assert "between pinned and sharded" in str(wire.replies(len(commands))[-1])


@pytest.mark.slow
def test_merged_puts_keep_their_epoch_when_they_are_repeated_singly() -> None:
    """They are repeated because the leader reports that their results differ."""
    scene = Scene("sharded")
    scene.convert()
    scene.admin("change", NAME, NamespaceChange(keys_max=2))
    wire, epochs = scene.servers.connect(scene.third), []

    def record(call: Any) -> bool:
        requests = decode_requests(call.payload, 0)[1] if call.kind == FORWARD.number else []
        epochs.extend(each.namespaces_epoch for each in requests if isinstance(each.operation, Put))
        if is_merged := any(isinstance(each.operation, PutMany) for each in requests):
            call.answer(PutResultsDiffer("retry each put separately"))
        return is_merged

    scene.nodes.hold_calls = record
    assert [True, False, False] == [reply == b"OK" for reply in wire.pipeline("SET a 1", "SET b 1", "SET c 1")]
    assert {scene.third.engine.metadata.namespaces.epoch} == set(epochs)


@pytest.mark.slow
def test_outdated_and_current_writes_are_judged_apart() -> None:
    """Writes to one number that wait for the same entry keep their own epochs."""
    scene = Scene()
    before = scene.leader.engine.metadata.namespaces
    scene.convert()
    number, asked = before.named(NAME).number, []
    epochs = [before.epoch, scene.leader.engine.metadata.namespaces.epoch, before.epoch]
    for epoch in epochs:
        put = Request(None, Put(b"k", b"v", namespace=number), slot_in(number, b"k"), 1 << 60, namespaces_epoch=epoch)
        asked.append(PendingRequest(put))
        scene.leader.engine.submit([put], asked[-1])
    scene.nodes.tick(2)
    assert [NamespaceChanged, WriteResult, NamespaceChanged] == [type(each.result) for each in asked]


@pytest.mark.slow
def test_a_conversion_is_refused_after_any_change_but_an_expiry() -> None:
    """The original keeps its name and serves again, so no acknowledged write is left behind."""
    scene = Scene()
    for command in ("SET price 1", "EXPIRE price 100", "DEL price", "HSET h f 1", "FLUSHDB", "FLUSHDB"):
        versions = scene.versions()
        scene.wire.call(command)
        with pytest.raises(PreconditionFailed, match="were changed"):
            scene.convert(versions)
        assert not scene.catalog.engine.metadata.namespaces.suspensions()
    scene.wire.call("SET brief 1 PX 500")
    versions = scene.versions()
    scene.servers.until(lambda: scene.admin("describe", NAME)[0].expirations == 1)
    scene.convert(versions)
    assert b"new" == scene.wire.call("GET price")


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [True, False])
def test_a_conversion_is_refused_until_its_locks_are_free(is_released: bool) -> None:
    """The copy has no locks, and would give them to somebody else. Locks of other namespaces do not count."""
    scene = Scene()
    number = scene.leader.engine.metadata.namespaces.named(NAME).number
    lease = scene.run(Lock(b"job", 2_000, namespace=number)).claim
    for _ in range(3):
        with pytest.raises(PreconditionFailed, match="second client"):
            scene.convert(scene.versions())
        scene.nodes.tick(10)
        assert lease == scene.run(KeepAlive(lease)).lease
    scene.run(Lock(b"job", 60_000))
    if is_released:
        scene.run(RevokeLease(lease))
    else:
        scene.nodes.tick(25)
    scene.convert(scene.versions())
    assert b"new" == scene.wire.call("GET price")


@pytest.mark.slow
@pytest.mark.parametrize(("key", "command"), [(b"{foo}", "PING"), (b"{bar}", "FLUSHDB")])
def test_a_conversion_is_refused_while_a_write_may_be_retried(key: bytes, command: str) -> None:
    """The copy would hold the write's effect, in a shard that lacks its idempotency key."""
    scene = Scene("sharded", shards=2)
    put = Put(key, b"v", namespace=scene.leader.engine.metadata.namespaces.named(NAME).number)
    scene.nodes.ask(scene.leader, put, idempotency=token(1, idempotency_ttl_ms=4_000))
    scene.wire.call(command)
    scene.nodes.tick(20)
    with pytest.raises(PreconditionFailed, match="a second time") as refusal:
        scene.convert()
    assert 1_000 < int(refusal.value.metadata["wait_ms"]) <= 2_000
    scene.nodes.tick(20)
    scene.convert(scene.versions())
    assert b"new" == scene.wire.call("GET price")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["convert", "drop"])
def test_fencing_tokens_keep_rising_when_a_name_moves_to_another_shard(change: str) -> None:
    """A database outside the cluster that has seen the old token would refuse every new holder."""
    scene = Scene(shards=2)
    engine = scene.leader.engine
    scene.wire.pipeline(*["SET price old"] * 50)
    old = scene.run(Lock(b"job", 60_000, namespace=engine.metadata.namespaces.named(NAME).number))
    scene.run(RevokeLease(old.claim))
    slot = next(each for each in (0, SLOT_COUNT - 1) if engine.owner(each) != engine.owner(old.claim % SLOT_COUNT))
    if change == "convert":
        scene.admin("create", "copy", NamespaceChange(pinned=True), slot)
        scene.admin("replace", NAME, replacement="copy", old_name=OLD)
    else:
        scene.admin("drop", NAME)
        scene.admin("create", NAME, NamespaceChange(pinned=True), slot)
    scene.wire.call("FLUSHDB")
    new = scene.run(Lock(b"job", 60_000, namespace=engine.metadata.namespaces.named(NAME).number))
    assert new.claim // SLOT_COUNT > old.claim // SLOT_COUNT


@pytest.mark.slow
def test_a_conversion_does_not_bring_a_dropped_namespace_back() -> None:
    """A free name may be given to a replacement, but not if a version of it is expected."""
    scene = Scene()
    versions = scene.versions()
    scene.admin("drop", NAME)
    with pytest.raises(NamespaceNotFound):
        scene.convert(versions)


def test_a_node_that_missed_the_replacement_of_the_default_namespace_never_uses_the_original(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The original's records are removed once it is dropped, like those of any other namespace."""
    scene = Scene()
    scene.run(Put(b"k", b"old"))
    keep_metadata_from(scene.third, monkeypatch)
    scene.admin("replace", "default", replacement=COPY, old_name=OLD)
    for operation in (Put(b"k", b"late"), Get(b"k")):
        assert isinstance(scene.nodes.ask(scene.third, operation).result, NamespaceChanged)
    (machine,) = [each.machine for each in scene.leader.engine.registry.replicas.values() if each.shard != CATALOG]
    assert 1 == machine.keys_in(0)
    scene.admin("drop", OLD)
    scene.servers.until(lambda: machine.keys_in(0) == 0)


@pytest.mark.slow
def test_leases_and_locks_end_when_their_namespace_is_replaced() -> None:
    """Otherwise the old holder would go on renewing its lock beside the holder in the replacement."""
    scene = Scene()
    number = scene.leader.engine.metadata.namespaces.named(NAME).number
    old = [scene.run(Lock(b"job", 60_000, namespace=number)).claim, scene.run(GrantLease(b"k", 60_000, number)).lease]
    unrelated = scene.run(GrantLease(b"k", 60_000)).lease
    scene.convert()
    assert ["LEASE_EXPIRED"] * 2 == [scene.run(KeepAlive(lease)).reason for lease in old]
    new = scene.run(Lock(b"job", 60_000, namespace=scene.leader.engine.metadata.namespaces.named(NAME).number)).claim
    assert [unrelated, new] == [scene.run(KeepAlive(lease)).lease for lease in (unrelated, new)]


@pytest.mark.slow
def test_a_delayed_conversion_does_not_take_the_copy_of_a_later_one() -> None:
    """That copy may be unfinished."""
    scene = Scene()
    versions = scene.versions()
    scene.admin("drop", COPY)
    scene.admin("create", COPY, NamespaceChange())
    with pytest.raises(PreconditionFailed, match=COPY):
        scene.convert(versions)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "options"), [("drop", {}), ("replace", {"replacement": COPY, "old_name": OLD})])
def test_a_name_stays_while_a_shard_still_serves_it(
    method: str, options: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise another shard could serve the name's next owner at the same time."""
    scene = Scene()
    keep_metadata_from(scene.leader, monkeypatch)
    monkeypatch.setattr(scene.catalog.engine.topology.controller.parts.quota_allocator, "tick", lambda: None)
    before = scene.catalog.engine.metadata.namespaces.by_name
    with pytest.raises(Unavailable, match="shard 1"):
        scene.admin(method, NAME, **options)
    assert before == scene.catalog.engine.metadata.namespaces.by_name


@pytest.mark.slow
def test_a_suspension_ends_if_nobody_finishes_the_change() -> None:
    """Requests wait while the namespace is suspended, and are served once the catalog's leader has resumed it."""
    scene = Scene()

    def suspend(old: ClusterMetadata) -> ClusterMetadata:
        return replace(old, namespaces=old.namespaces.with_suspended([old.namespaces.named(NAME)]))

    scene.third.engine.topology.replicated_metadata.update(suspend, lambda _: None)
    scene.nodes.tick(3)
    wire = scene.servers.connect(scene.leader)
    wire.send("GET price")
    scene.servers.tick()
    assert not wire.received
    assert [b"old"] == wire.replies(1)


@pytest.mark.slow
def test_a_flush_needs_no_link_between_the_leaders_of_catalog_and_shard() -> None:
    """The shard's leader learns the new number from the third node, whichever node makes the flush."""
    scene = Scene()
    scene.nodes.cut(scene.catalog, scene.leader)
    for node in (scene.third, scene.catalog):
        assert b"OK" == scene.servers.connect(node).call("FLUSHDB")
        assert [None, b"OK"] == scene.servers.connect(scene.third).pipeline("GET price", "SET price 1")
    assert scene.catalog.leads(CATALOG)
    assert scene.leader.leads(ShardId(1))


def test_a_leader_proposes_a_new_list_without_waiting_for_a_tick() -> None:
    """Nobody asks it to when the first command creates a database."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    servers.connect(node).send("SELECT 1", "GET k")
    servers.nodes.run()
    put = Put(b"k", b"v", namespace=node.engine.metadata.namespaces.named(COPY).number)
    assert isinstance(servers.nodes.ask(node, put).result, WriteResult)


def test_a_new_limit_needs_no_such_link_either() -> None:
    """A leader that the quota allocator cannot reach takes its share by itself."""
    scene = Scene("sharded")
    scene.nodes.cut(scene.catalog, scene.leader)
    wire = scene.servers.connect(scene.third)
    assert b"OK" == wire.call("CONFIG SET maxmemory 1mb")
    number = scene.third.engine.metadata.namespaces.named(NAME).number
    assert 1 << 20 == scene.leader.replica().machine.namespaces.shares[number].bytes_max


def test_puts_from_before_and_after_a_change_of_namespaces_are_not_grouped() -> None:
    """They wait for the same session and name the same namespace number, but a group has only one epoch."""
    scene, epochs = Scene(), {}
    early, late = scene.servers.connect(scene.third), scene.servers.connect(scene.third)
    before = scene.third.engine.metadata.namespaces.epoch

    def record(call: Any) -> bool:
        for request in decode_requests(call.payload, 0)[1] if call.kind == FORWARD.number else []:
            if isinstance(request.operation, (Put, PutMany)):
                for access in request.operation.accesses():
                    epochs.setdefault(access.lo, request.namespaces_epoch)
        return False

    scene.nodes.hold_calls = lambda call: call.kind == FORWARD.number and not scene.nodes.held
    early.send("SET early 1")
    scene.nodes.run()
    (open_session,) = scene.nodes.held
    late.pipeline("SELECT 9", "DBSIZE", "SELECT 0")
    late.send("SET late 1")
    scene.nodes.run()
    scene.nodes.hold_calls = record
    scene.nodes.let_go(open_session)
    assert [b"OK", b"OK"] == early.replies(1) + late.replies(1)
    after = scene.third.engine.metadata.namespaces.epoch
    assert ({b"early": before, b"late": after}, True) == (epochs, after > before)


def test_merged_puts_with_different_results_are_not_repeated_together() -> None:
    """The node must not take their error for a refusal without effect, and retry them until their deadline."""
    scene, sent = Scene(), []
    scene.admin("change", NAME, NamespaceChange(keys_max=2))
    wire = scene.servers.connect(scene.third)
    scene.nodes.hold_calls = sent.append
    assert [True, False, False] == [reply == b"OK" for reply in wire.pipeline("SET a 1", "SET b 1", "SET c 1")]
    requests = [each for call in sent if call.kind == FORWARD.number for each in decode_requests(call.payload, 0)[1]]
    assert 1 == sum(isinstance(each.operation, PutMany) for each in requests)


@pytest.mark.slow
def test_a_lease_cannot_be_renewed_after_a_flush() -> None:
    """Its holder thus learns that its keys are gone."""
    scene = Scene()
    lease = scene.run(GrantLease(b"k", 60_000, scene.leader.engine.metadata.namespaces.named(NAME).number)).lease
    assert lease == scene.run(KeepAlive(lease)).lease
    scene.wire.pipeline("FLUSHDB", "SET price new")
    assert "LEASE_EXPIRED" == scene.run(KeepAlive(lease)).reason
