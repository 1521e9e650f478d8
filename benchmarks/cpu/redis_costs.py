"""The Redis commands of `request_costs`: sends the loads of `tests/framework/costs/redis_commands.py` to a real node.

The node with little memory disconnects a client that holds too much, before its command runs. Such a load is sent again to a node with
the memory that the default limits assume, and the longer of the two stalls counts.
"""

import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

import redis

from tests.framework.costs.measuring import Cost, bugs_of, cost_of, metered_cluster
from tests.framework.costs.redis_collections import Stored, filling_of, representative_loads
from tests.framework.costs.redis_commands import (
    END,
    TEMPLATES,
    Load,
    Sizes,
    combined_loads,
    delete_loads,
    encoded,
    encoded_for_listener,
    loads_of,
)
from tests.framework.processes.cluster import Cluster
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import port_of

QUICK = Sizes(
    arguments=2_001,
    step_arguments=500,
    call_keys=250,
    value_bytes=16 << 10,
    call_bytes=64 << 10,
    argument_bytes=2 << 20,
    command_bytes=1 << 20,
    call_pages=300,
    reply_bytes=64 << 10,
    elements=500,
    script_arguments=400,
    repeats=3,
)
LARGE_MEMORY_BYTES = 4 << 30
TIMEOUT_SECONDS = 600


def measure(root: Path, is_wanted: Callable[[str], bool], *, quick: bool) -> Iterator[tuple[str, Cost, str]]:
    """Yields the name and the cost of each wanted load, and how it ended. Raises: `RuntimeError` if a node logs a bug."""
    if not any(is_wanted(f"redis {name}:") for name in [*TEMPLATES, "combined", "collections"]):
        return
    with ExitStack() as stack:
        small = stack.enter_context(metered_cluster(root / "small", counts_calls=False, settings=_ports()))
        large_settings = {"limits.memory_bytes_max": f"{LARGE_MEMORY_BYTES}B"} | _ports()
        large = stack.enter_context(metered_cluster(root / "large", counts_calls=False, settings=large_settings))
        for load in _loads(QUICK if quick else Sizes(), is_wanted):
            cost, answered = _cost_of(small, load)
            ending = "answered"
            if not answered:
                again, answered = _cost_of(large, load)
                cost = replace(cost, cpu_ns=max(cost.cpu_ns, again.cpu_ns))
                ending = "answered with more memory" if answered else "disconnected"
            yield f"redis {load.name}", cost, ending
        if is_wanted("redis collections:"):
            yield from _collection_costs(small, QUICK if quick else Sizes())
        if bugs := bugs_of(small.nodes[0]) + bugs_of(large.nodes[0]):
            raise RuntimeError(f"the node has logged bugs: {bugs}")


def _collection_costs(cluster: Cluster, sizes: Sizes) -> Iterator[tuple[str, Cost, str]]:
    """Yields the name and the cost of each representative load on large collections, and how it ended. Filling these is
    not measured, and is repeated only after a load has changed their size.
    """
    usages: dict[str, tuple[Stored, object]] = {}
    with redis.Redis(port=port_of(cluster, "redis"), socket_timeout=TIMEOUT_SECONDS, retry=None) as client:
        for shape in ("small", "large"):
            for load, collections in representative_loads(shape, sizes):
                for stored in collections:
                    if usages.get(stored.key) != (stored, client.memory_usage(stored.key)):
                        _fill(client, stored)
                        usages[stored.key] = stored, client.memory_usage(stored.key)
                endings: list[str] = []
                cost = cost_of(cluster, partial(_send, client, load.commands[0], endings))
                yield f"redis {load.name}", cost, endings[0]


def _fill(client: redis.Redis, stored: Stored) -> None:
    """Creates a collection. Raises: `redis.RedisError` if a command fails."""
    commands = filling_of(stored)
    while part := list(islice(commands, 1000 if (stored.key, stored.shape) == ("{t}stream", "small") else 1)):
        with client.pipeline(transaction=False) as pipeline:
            for command in part:
                pipeline.execute_command(*command)
            pipeline.execute()


def _send(client: redis.Redis, command: list[bytes], endings: list[str]) -> None:
    """Runs a command, and appends to `endings` how and when it ended."""
    began, ending = time.monotonic(), "answered"
    try:
        client.execute_command(*command)
    except (redis.ResponseError, redis.ConnectionError) as error:
        ending = str(error)[:70]
    endings.append(f"after {time.monotonic() - began:.1f} s: {ending}")


def _ports() -> dict[str, object]:
    return {f"listen.{listener}": f"127.0.0.1:{free_port()}" for listener in ("redis", "redis_cluster")}


def _loads(sizes: Sizes, is_wanted: Callable[[str], bool]) -> Iterator[Load]:
    for name in TEMPLATES:
        if is_wanted(f"redis {name}:"):
            yield from loads_of(name, sizes)
    if is_wanted("redis del:"):
        yield from delete_loads(sizes)
    if is_wanted("redis combined:"):
        yield from combined_loads(sizes)


def _cost_of(cluster: Cluster, load: Load) -> tuple[Cost, bool]:
    """Returns the cost of a load, its preparation and its clients' departure, and whether the load was answered to its end."""
    answered = []

    def connect(listener: str = "redis") -> socket.socket:
        return socket.create_connection(("127.0.0.1", port_of(cluster, listener)), TIMEOUT_SECONDS)

    def act() -> None:
        with ExitStack() as stack:
            _exchange(stack.enter_context(connect()), encoded([[b"FLUSHALL"], *load.before]))
            for commands in load.listeners:
                _exchange(stack.enter_context(connect()), encoded_for_listener(commands))
            client = stack.enter_context(connect("redis_cluster" if load.cluster_port else "redis"))
            answered.append(_exchange(client, load.encoded()))

    return cost_of(cluster, act), answered[0]


def _exchange(connection: socket.socket, data: bytes) -> bool:
    """Sends the data while it reads the replies. Returns whether the last reply came before the node closed the connection."""
    tail = b""
    with ThreadPoolExecutor(1) as sender, suppress(ConnectionError):
        sender.submit(connection.sendall, data)
        while END not in tail and (received := connection.recv(1 << 20)):
            tail = (tail + received[-100:])[-100:]
    return END in tail
