"""Measures the errors and the latency of a quiet user beside each heavy or hostile client of the same shard.

In `make bench-neighbours`, a quiet user cycles through GET, SET, HINCRBY, a short script, PUBLISH and a gRPC put, first
alone and then while another user loads a different database. `heavy/heavy_clients.py` describes the loads. During the
load, the quiet user and an administrator must also be able to make a call on a new connection.

The result shows the command whose median latency grew the most, and the target is a factor of at most five. A single
stall does not affect the median, so also look at the slowest call and the worst ratio of the means. On a machine with
few cores, part of the slowdown comes from the load generator competing with the nodes.
"""

import argparse
import contextlib
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean, median

import grpc

from benchmarks.heavy.connection import errors_in
from benchmarks.heavy.heavy_clients import (
    HEAVY_CLIENTS,
    HEAVY_DATABASE,
    PASSWORD,
    QUIET_DATABASE,
    QUIET_KEY,
    Target,
    credentials_of,
    run_until_asked,
)
from benchmarks.heavy.nodes import NodeCosts, metered_nodes, observed
from benchmarks.heavy.program import parser_of, run_program
from benchmarks.measure.systems import CALL_SECONDS, Raftcache
from raftcache.admin.v1 import auth_pb2, auth_pb2_grpc
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.processes.cluster import Node, wait_until

SLOWDOWN_MAX = 5
"""The target: how many times its usual median latency each command of the quiet user may take."""
MEMORY_MIB = {"concurrent-reads": 512}
DEFAULT_MEMORY_MIB = 2048
USUAL_SECONDS = 4.0
WARM_UP_SECONDS = 2.0
PAUSE_SECONDS = 0.02


@dataclass
class Latencies:
    """What the quiet user saw in one phase."""

    seconds: dict[str, list[float]] = field(default_factory=dict)
    """The latency of each call, by its command."""
    errors: Counter[str] = field(default_factory=Counter)

    def median_ms(self, command: str) -> float:
        return median(self.seconds[command]) * 1000


@dataclass
class NeighbourResult:
    """The figures of the quiet user beside one heavy client."""

    usual: Latencies
    beside: Latencies
    costs: NodeCosts
    heavy_outcomes: Counter[str]
    problems: list[str] = field(default_factory=list)

    def slowdown(self, command: str) -> float:
        return self.beside.median_ms(command) / self.usual.median_ms(command)

    def row(self) -> dict[str, str]:
        worst = max(self.usual.seconds, key=self.slowdown)
        means = [fmean(self.beside.seconds[command]) / fmean(usual) for command, usual in self.usual.seconds.items()]
        return {
            "errors": str(self.beside.errors.total()),
            "most slowed": worst,
            "usual ms": f"{self.usual.median_ms(worst):.1f}",
            "beside ms": f"{self.beside.median_ms(worst):,.1f}",
            "ratio": f"{self.slowdown(worst):.1f}{' (missed)' if self.slowdown(worst) > SLOWDOWN_MAX else ''}",
            "ratio of means": f"{max(means):.1f}",
            "slowest call, ms": f"{max(map(max, self.beside.seconds.values())) * 1000:,.0f}",
            "elections": str(self.costs.elections),
            "peak MiB": str(self.costs.memory_mib),
            "the heavy client got": ", ".join(f"{n} {text[:40]}" for text, n in self.heavy_outcomes.most_common(3)),
        }


def add_users(system: Raftcache) -> Target:
    """Adds the users, switches access control on, and returns the addresses of a follower."""
    leader = system.leader_node()
    node = next(each for each in system.cluster.nodes if each is not leader)
    auth = auth_pb2_grpc.AuthServiceStub(system.cluster.channel(node.address))
    namespaces = {"quiet": ["default", f"redis-{QUIET_DATABASE}"], "heavy": [f"redis-{HEAVY_DATABASE}"]}
    for name, own in namespaces.items():
        keys = [auth_pb2.KeyGrant(access=access, namespace=each) for each in own for access in ("read", "write")]
        channels = [auth_pb2.ChannelGrant(access=access, prefix=name.encode()) for access in ("read", "write")]
        rights = auth_pb2.Rights(keys=keys, channels=channels, privileges=["scripts"])
        auth.CreateRole(auth_pb2.CreateRoleRequest(name=name, rights=rights), timeout=CALL_SECONDS)
    for name, roles in {"quiet": ["quiet"], "heavy": ["heavy"], "viewer": ["readonly"], "nobody": []}.items():
        auth.AddUser(auth_pb2.AddUserRequest(name=name, roles=roles, password=PASSWORD.encode()), timeout=CALL_SECONDS)
    system.cluster.enable_access_control(PASSWORD.encode())
    return Target(_redis_port(node), node.address, Target(_redis_port(leader), leader.address))


def _redis_port(node: Node) -> int:
    return int(str(node.settings["listen.redis"]).rpartition(":")[2])


class QuietUser:
    """A user with one connection to each port and a subscriber, whose calls each take another path through a node."""

    def __init__(self, stack: contextlib.ExitStack, target: Target) -> None:
        self._redis = stack.enter_context(contextlib.closing(target.connect("quiet", QUIET_DATABASE)))
        subscriber = stack.enter_context(contextlib.closing(target.leader.connect("quiet", QUIET_DATABASE)))
        subscriber.call("SUBSCRIBE", "quiet")
        self._kv = kv_pb2_grpc.KvServiceStub(stack.enter_context(_new_channel(target)))
        self._calls: dict[str, Callable[[], object]] = {
            "GET": partial(self._redis.call, "GET", QUIET_KEY),
            "SET": partial(self._redis.call, "SET", QUIET_KEY, 1),
            "HINCRBY": partial(self._redis.call, "HINCRBY", "cart", "apples", 1),
            "EVAL": partial(self._redis.call, "EVAL", "return redis.call('INCR', KEYS[1])", 1, "orders"),
            "PUBLISH": partial(self._redis.call, "PUBLISH", "quiet", "news"),
            "gRPC Put": self._put,
        }

    def _put(self) -> object:
        request = kv_pb2.PutRequest(key=QUIET_KEY.encode(), value=b"1")
        try:
            return self._kv.Put(request, metadata=credentials_of("quiet"), timeout=CALL_SECONDS)
        except grpc.RpcError as error:
            return OSError(error.details())

    def work(self, seconds: float) -> Latencies:
        """Makes the calls in turn, one at a time, for this long."""
        seen, end = Latencies(), time.monotonic() + seconds
        while time.monotonic() < end:
            for name, call in self._calls.items():
                began = time.perf_counter()
                seen.errors.update(errors_in(call()))
                seen.seconds.setdefault(name, []).append(time.perf_counter() - began)
                time.sleep(PAUSE_SECONDS)
        return seen


def _new_channel(target: Target) -> grpc.Channel:
    return grpc.insecure_channel(target.grpc_address, [("grpc.use_local_subchannel_pool", 1)])


def errors_of_newcomers(target: Target) -> Iterator[str]:
    """Yields the errors that the quiet user and an administrator meet on new connections."""
    try:
        with contextlib.closing(target.connect("quiet", QUIET_DATABASE)) as connection:
            yield from errors_in(connection.call("GET", QUIET_KEY))
    except OSError as error:
        yield f"a new connection: {error}"
    with _new_channel(target) as channel:
        try:
            auth_pb2_grpc.AuthServiceStub(channel).ListUsers(
                auth_pb2.ListUsersRequest(), metadata=credentials_of("root"), timeout=CALL_SECONDS
            )
        except grpc.RpcError as error:
            yield f"the administrator: {error.details()}"


@contextlib.contextmanager
def heavy_client(name: str, target: Target) -> Iterator[Counter[str]]:
    """Runs a heavy client beside the block. Yields the outcomes of its calls, which are filled in afterwards."""
    context, outcomes = multiprocessing.get_context("spawn"), Counter[str]()
    ours, theirs = context.Pipe()
    process = context.Process(target=run_until_asked, args=(name, target, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        time.sleep(WARM_UP_SECONDS)
        yield outcomes
        ours.send("stop")
        outcomes.update(ours.recv())
    finally:
        process.kill()
        process.join()


def measure(name: str, scratch: Path, options: argparse.Namespace) -> NeighbourResult:
    memory_mib = MEMORY_MIB.get(name, DEFAULT_MEMORY_MIB)
    with metered_nodes(scratch / "raftcache", memory_mib=memory_mib, tree=options.tree) as system:
        target = add_users(system)
        wait_until(lambda: not [*errors_of_newcomers(target)], "the node to know the users", poll_seconds=1)
        with contextlib.ExitStack() as stack:
            quiet = QuietUser(stack, target)
            quiet.work(WARM_UP_SECONDS)
            usual = quiet.work(USUAL_SECONDS)
            assert not usual.errors, f"the quiet user meets errors while it is alone: {usual.errors}"
            with observed(system.cluster) as costs, heavy_client(name, target) as outcomes:
                beside = quiet.work(options.seconds)
                beside.errors.update(errors_of_newcomers(target))
    problems = [f"{count} times: {error[:200]}" for error, count in beside.errors.most_common(3)]
    if not outcomes:
        problems.append("no call of the heavy client has ended: raise --seconds")
    return NeighbourResult(usual, beside, costs, outcomes, problems + costs.problems(memory_mib))


def main() -> int:
    parser = parser_of(__doc__, HEAVY_CLIENTS)
    parser.add_argument("--seconds", type=float, default=20, help="how long the quiet user works beside each client")
    return run_program(parser.parse_args(), measure)


if __name__ == "__main__":
    sys.exit(main())
