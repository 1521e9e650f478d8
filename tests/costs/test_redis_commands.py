"""No Redis command does much work in one step of the event loop, or takes much memory.

Work is counted in function calls, and memory by `tracemalloc`. The node's clock advances by a nanosecond with each call and each return,
so its time budgets are budgets of calls. All limits and the sizes of steps are divided by about `SCALE`, and so are the two
bounds. The largest calls take many times `CALLS_MAX` in all, so a command that does not pause fails.
"""

import gc
import re
import sys
import tracemalloc
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from types import FrameType

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.listener import ClientListener
from raftcache.gateway.redis.commands import pubsub
from raftcache.redis.execution import point_reads
from raftcache.redis.protocol import parser
from raftcache.redis.runtime import command_table
from raftcache.redis.runtime import limits as costs
from raftcache.statemachine.model.collection_records import GARBAGE, id_of_root
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import CommitResult, OptimisticCommit, PutCollection
from tests.framework.costs.redis_collections import (
    LINES,
    Stored,
    collection_loads,
    encoded_collection,
    filling_of,
    representative_loads,
)
from tests.framework.costs.redis_commands import (
    END,
    TEMPLATES,
    Load,
    Sizes,
    combined_loads,
    command_of,
    delete_loads,
    encoded,
    encoded_for_listener,
    in_script,
    loads_of,
    restore_loads,
)
from tests.framework.fakes.state import PagedDatabase
from tests.framework.gateway.redis_servers import DEFAULT_KIND, LONG_DEADLINE, RedisServers, Wire

SCALE = 128
CALLS_MAX = 1_200_000 // SCALE
"""In one step. `benchmarks/cpu/request_costs.py` measures the CPU time of steps at full size."""
TURN_US = 2
MEMORY_BYTES_MAX = (512 << 20) // SCALE
SCRIPT_ARGUMENTS = 480
"""Reduced by less than `SCALE`. Their product with the size of a value must still exceed the bound on memory."""
SIMULATED_COMMIT = PagedDatabase.commit.__code__
"""Its calls are not counted. The simulated engine frees all pages of a released checkpoint one by one, unlike LMDB."""

SCALED = {
    "STEP_ARGUMENTS_MAX": SCRIPT_ARGUMENTS + 10,
    "ARGUMENT_BYTES_MAX": (20 << 20) // SCALE,
    "BACKLOG_BYTES_MAX": (32 << 20) // SCALE,
    "SCAN_BYTES_MAX": (4 << 20) // SCALE,
    "ORDERED_BYTES_MAX": (128 << 10) // SCALE,
    # The sizes of batches.
    "SCAN_COUNT_MAX": 1000 // SCALE,
    "DELETED_AT_ONCE_MAX": 256 // SCALE,
    "PAGES_PER_ENTRY_MAX": 4096 // SCALE,
    "AT_ONCE_MAX": 8,
    "PAGES_AT_ONCE": 4,
    "PAUSE_ARGUMENTS": 16,
    "STEP_ARGUMENTS": 16,
    "PAUSE_BYTES": 16 << 10,
    "PACED_BYTES": 4 << 10,
    "IN_FLIGHT_MAX": 16,
    "BATCH_KEYS": 1024 // SCALE,
    "BATCH_BYTES": (1 << 20) // SCALE,
    "PAGE_KEYS_MAX": 16,
    "BACKLOG_KEYS_IN_FLIGHT": 16,
}
"""Constants of the modules in `PATCHED`, by name."""
PATCHED = (
    "raftcache.gateway.redis.",
    "raftcache.redis.",
    "raftcache.shard.cache.expiry",
    "raftcache.shard.cache.page_gc",
    "raftcache.statemachine.tables.",
    "raftcache.statemachine.operations.ranges.keyspace",
)
SIZES = Sizes(
    arguments=200_000 // SCALE,
    step_arguments=10_000 // SCALE,
    script_arguments=SCRIPT_ARGUMENTS,
    call_keys=100_000 // SCALE,
    long_key_bytes=(64 << 10) // SCALE,
    name_bytes=48,
    value_bytes=(1 << 20) // SCALE,
    call_bytes=(4 << 20) // SCALE,
    argument_bytes=SCALED["ARGUMENT_BYTES_MAX"],
    command_bytes=(64 << 20) // SCALE,
    call_pages=12_000 // SCALE,
    reply_bytes=(32 << 20) // SCALE,
    elements=1_000_000 // SCALE,
    repeats=10,
)
LIMITS = LimitsSection(
    value_bytes_max=SIZES.value_bytes,
    transaction_bytes_max=SIZES.call_bytes,
    redis_call_bytes_max=SIZES.command_bytes,
    redis_call_work_max=4000,
    step_records=LimitsSection().step_records // SCALE,
    batch_reply_bytes_max=SIZES.reply_bytes,
    in_flight_bytes_max=(256 << 20) // SCALE,
)


class Reader(Wire):
    """A client that keeps only the last bytes of its replies."""

    def write(self, data: bytes) -> None:
        self.received[:] = (self.received + data[-100:])[-100:]

    def is_done(self) -> bool:
        return self.closed or END in self.received


@dataclass
class Cost:
    """The most calls in one step, and the most memory at one time."""

    calls: int = 0
    memory_bytes: int = 0


@pytest.fixture(scope="module")
def scaled() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        modules = [module for name, module in sys.modules.items() if name.startswith(PATCHED)]
        for name, value in SCALED.items():
            users = [module for module in modules if hasattr(module, name)]
            assert users, f"no module has {name}"
            for module in users:
                patch.setattr(module, name, value)
        for read in point_reads._POINT_READS.values():  # These have copied the constant.
            patch.setattr(read, "count_max", min(read.count_max, SCALED["AT_ONCE_MAX"]))
        yield


def one_node(turn_us: int, kind: str = DEFAULT_KIND) -> RedisServers:
    settings = replace(LONG_DEADLINE, turn_us=turn_us)
    servers = RedisServers(1, kind=kind, settings=settings, limits=LIMITS, apply_bytes_per_turn=(8 << 20) // SCALE)
    servers.by_node[servers.nodes[1]].services.topology.advertise("127.0.0.1:7404")
    return servers


@pytest.fixture(scope="module")
def servers(scaled: None) -> RedisServers:
    return one_node(TURN_US)


@pytest.fixture(scope="module")
def collection_servers(scaled: None) -> RedisServers:
    return one_node(TURN_US, kind="pinned")


def send(servers: RedisServers, data: bytes, *, cluster_port: bool = False) -> Reader:
    server = servers.by_node[servers.nodes[1]]
    connect = server.connect_cluster if cluster_port else server.connect
    reader = Reader(servers, connect(ClientListener(server.env.limiter, connect)))
    reader.connection.data_received(data)
    return reader


def cost_of(servers: RedisServers, load: Load) -> Cost:
    """Runs a load to its end, and checks that the node gives back all that it has counted for it."""
    others = [send(servers, encoded(load.before))]
    servers.until(others[0].is_done)
    others += [send(servers, encoded_for_listener(commands)) for commands in load.listeners]
    servers.until(lambda: all(each.is_done() for each in others))
    scheduler, clock, cost = servers.nodes[1].scheduler, servers.nodes[1].clock, Cost()
    plain_step = scheduler.step

    def count(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code is not SIMULATED_COMMIT:
            clock._monotonic_ns += 1  # `advance_ns` would make the test twice as slow.

    def step() -> bool:
        began_ns = clock.monotonic_ns()
        sys.setprofile(count)
        try:
            return plain_step()
        finally:
            sys.setprofile(None)
            cost.calls = max(cost.calls, (clock.monotonic_ns() - began_ns) // 2)

    reader = send(servers, load.encoded(), cluster_port=load.cluster_port)
    scheduler.step = step
    tracemalloc.start()
    gc.disable()  # Under a profiler, the collector of Python 3.11.2 crashes on a generator that runs within another.
    try:
        servers.until(reader.is_done)
        for each in [reader, *others]:
            each.close()
        servers.until(lambda: not servers.nodes[1].replica().machine.keys_in(GARBAGE))
        cost.memory_bytes = tracemalloc.get_traced_memory()[1]
        if cost.memory_bytes > MEMORY_BYTES_MAX:
            # What a flush has written to the simulated disk is no memory of the node.
            on_disk = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/framework/fakes/*")])
            cost.memory_bytes -= sum(each.size for each in on_disk.traces)
    finally:
        gc.enable()
        tracemalloc.stop()
        del scheduler.step
    server = servers.by_node[servers.nodes[1]]
    assert (0, 0, 0) == (
        server.env.limiter.resources.calls.total,
        server.env.limiter.resources.buffers.total,
        server.env.gateway.in_flight.total,
    ), load.name
    return cost


def with_collections(servers: RedisServers, loads: Iterable[tuple[Load, list[Stored]]]) -> Iterator[Load]:
    """Yields each load once its collections are stored. Writing their pages directly is a hundred times faster than commands."""
    node = servers.nodes[1]
    namespace, table = servers.by_node[node].services.databases.existing()[0].number, node.replica().machine.table
    revisions: dict[Stored, int] = {}
    for load, collections in loads:
        for stored in collections:
            key, (root, pages) = stored.key.encode(), encoded_collection(stored)
            entry = table.stored(key, namespace)
            if entry is None or entry.mod_revision != revisions.get(stored):
                new_id = table.revision.to_bytes(16, "big")
                put = PutCollection(key, root.replace(id_of_root(root), new_id, 1), namespace=namespace)
                pages = [(new_id, number, splices) for _, number, splices in pages]
                commit = OptimisticCommit(slot_in(namespace, key), [], [put], [], namespace, pages=pages)
                result = servers.nodes.ask(node, commit).result
                assert isinstance(result, CommitResult), result
                revisions[stored] = table.stored(key, namespace).mod_revision
        servers.until(lambda: not node.replica().machine.keys_in(GARBAGE))
        yield load


def too_costly(servers: RedisServers, loads: Iterator[Load], calls_max: int = CALLS_MAX) -> dict[str, Cost]:
    costs = {load.name: cost_of(servers, load) for load in loads}
    assert costs
    return {
        name: cost for name, cost in costs.items() if cost.calls > calls_max or cost.memory_bytes > MEMORY_BYTES_MAX
    }


def test_every_command_has_a_template() -> None:
    """A new command or subcommand fails here until `TEMPLATES` has its worst arguments."""
    commands = next(iter(RedisServers(1).by_node.values())).commands
    assert {command.name for command in commands} == TEMPLATES.keys()


def test_the_full_sizes_are_the_real_limits() -> None:
    """A limit that is raised must be raised in the loads too."""
    limits = LimitsSection()
    assert Sizes() == Sizes(
        step_arguments=command_table.STEP_ARGUMENTS_MAX,
        key_bytes=PLAIN_KEY_BYTES_MAX,
        long_key_bytes=limits.key_bytes_max,
        name_bytes=pubsub.NAME_BYTES_MAX,
        value_bytes=limits.value_bytes_max,
        argument_bytes=parser.ARGUMENT_BYTES_MAX,
        command_bytes=limits.redis_call_bytes_max,
        reply_bytes=limits.batch_reply_bytes_max,
    )


@pytest.mark.slow
@pytest.mark.interpreted
def test_flushed_keys_are_removed_in_short_steps(scaled: None) -> None:
    """The removal begins at a later tick, so it counts for whichever load follows a flush on the same node."""
    servers = one_node(TURN_US)
    namespaces, wire = servers.nodes[1].replica().machine.namespaces, servers.connect(servers.nodes[1])
    wire.pipeline(*[f"SET {number} v" for number in range(600)], "FLUSHALL")
    wire.close()
    assert namespaces.dropped_with_keys()
    assert {} == too_costly(servers, loads_of("eval", SIZES))
    assert not namespaces.dropped_with_keys()


@pytest.mark.slow
def test_every_template_is_a_valid_command() -> None:
    """A load that is refused for its syntax would cost nothing, and prove nothing."""
    servers, small = RedisServers(1, limits=LIMITS), replace(SIZES, value_bytes=1)
    replies = {
        name: servers.connect(servers.nodes[1]).call(command_of(name, small, "largest", 0)) for name in TEMPLATES
    }
    malformed = ("wrong number", "syntax error", "Syntax error", "unknown", "Unsupported", "Invalid", "invalid cursor")
    assert {} == {
        name: reply for name, reply in replies.items() if isinstance(reply, str) and any(map(reply.count, malformed))
    }


@pytest.mark.interpreted
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long if name in LINES else pytest.mark.slow) for name in TEMPLATES]
)
def test_a_command_is_done_in_short_steps_and_little_memory(servers: RedisServers, name: str) -> None:
    """Each command stays within the bounds with its worst arguments: alone, pipelined, in MULTI and in a script."""
    # COMMAND describes all commands, and `SCALE` does not reduce their number.
    assert {} == too_costly(servers, loads_of(name, SIZES), CALLS_MAX * (8 if name == "command" else 1))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_collection_of_many_elements_is_handled_in_short_steps(collection_servers: RedisServers) -> None:
    """The commands stay within the bounds on a collection of the most elements, and so does the commit of their changes."""
    loads = representative_loads("small", SIZES)
    assert {} == too_costly(collection_servers, with_collections(collection_servers, loads))


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", LINES)
def test_every_shape_of_collection_is_handled_in_short_steps(collection_servers: RedisServers, name: str) -> None:
    """Each command stays within the bounds on many, long and large elements: alone, in MULTI and in a script."""
    loads = list(collection_loads(name, SIZES))
    costly = too_costly(collection_servers, with_collections(collection_servers, loads))
    # Storing the collections again and again causes occasional work of the storage, which any load may meet once.
    if again := [each for each in loads if each[0].name in costly]:
        assert {} == too_costly(collection_servers, with_collections(collection_servers, again))


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_script_pauses_within_a_long_command(collection_servers: RedisServers) -> None:
    """A command that a script calls is done in the same steps as one that a client sends."""
    load = Load("script", [in_script([b"LRANGE", b"{t}list", b"0", b"-1"], 1)])
    loads = with_collections(collection_servers, [(load, [Stored("{t}list", "small", SIZES)])])
    assert {} == too_costly(collection_servers, loads)


@pytest.mark.long
def test_every_line_is_a_valid_command_on_its_collections() -> None:
    """A load that meets another type or is malformed would prove nothing. The benchmark's commands create the collections."""
    servers, sizes = RedisServers(1, kind="pinned"), replace(SIZES, elements=20)
    wire = servers.connect(servers.nodes[1])
    for name in LINES:
        load, collections = next(collection_loads(name, sizes))
        wire.pipeline("FLUSHDB", *[command for stored in collections for command in filling_of(stored)])
        assert len(collections) == wire.call("DBSIZE")
        reply = wire.call(load.commands[0])
        assert not isinstance(reply, str) or re.search("process more|allows|smaller than|not a float", reply), (
            name,
            reply,
        )


@pytest.mark.slow
@pytest.mark.interpreted
def test_commands_together_are_done_in_short_steps_and_little_memory(servers: RedisServers) -> None:
    """Commands whose costs multiply, such as patterns and events, stay within the bounds together."""
    assert {} == too_costly(servers, combined_loads(SIZES))


@pytest.mark.long
@pytest.mark.interpreted
def test_the_costliest_payloads_are_restored_in_short_steps_and_little_memory(servers: RedisServers) -> None:
    """That holds for very many elements, and for payloads that grow 80-fold when they are decompressed."""
    assert {} == too_costly(servers, restore_loads(SIZES))


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.usefixtures("scaled")
def test_the_longest_deletes_are_done_in_short_steps() -> None:
    """A pinned database commits such a request atomically, in parts."""
    servers = one_node(TURN_US, kind="pinned")
    assert {} == too_costly(servers, delete_loads(SIZES))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.usefixtures("scaled")
def test_a_node_that_never_pauses_is_found() -> None:
    """This is the canary for the count of calls: the time budget is too long to be spent."""
    load = Load("mget", [command_of("mget", SIZES, "repeated", SIZES.arguments)])
    assert cost_of(one_node(turn_us=10**6), load).calls > CALLS_MAX


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_reply_that_is_not_metered_is_found(servers: RedisServers, monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the canary for the memory: no limit sees the size of a reply."""
    monkeypatch.setattr(costs, "encoded_bytes", lambda _: 0)
    monkeypatch.setattr(costs, "check_reply_bytes", lambda *_: None)
    monkeypatch.setattr(costs.CostMeter, "count_scan", lambda *_: None)
    load = next(load for load in loads_of("mget", SIZES) if load.name == "mget: the same argument in a script")
    assert cost_of(servers, load).memory_bytes > MEMORY_BYTES_MAX
