"""Starts a node with hooks for faults: `python -m faults.system.launch --control FD ... -- serve --set ...`.

    harness ──── socket pair, a line of JSON each way ────► thread in the node's process ──► failpoints, disk, clock, loop

The node's own code is unchanged; before it starts, this wraps the few functions on which a fault acts:
- `dial.dial`: which address is dialed for which (so that each directed link has its own proxy);
- `time.time_ns`: an offset of the wall clock;
- `OsFile.fdatasync`: a delay;
- the log: repeated events are all written, because they are counted;
- the failpoints (`failpoints.py`);
- with `--bug NAME`, one of the deliberate bugs of `tests/simulation/zoo.py`, to see that the suite notices.

All of these but some failpoints and the bugs are outside the compiled modules, so they act on the compiled build too.

When the harness ends, the socket does, and the node ends with it: no process is left behind.
"""

import argparse
import asyncio
import concurrent.futures
import contextlib
import importlib
import json
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from faults.system.failpoints import Failpoints
from raftcache.net import dial
from raftcache.telemetry import logging
from tests.framework.processes.releases import become_next_release

if TYPE_CHECKING:
    from raftcache.node.node import Node

ZOO = "tests.simulation.zoo"
"""The module of the deliberate bugs. Its `infect(name)` installs one in this process."""
RESPONSE_SECONDS = 5.0
"""The timeout of a command that runs on the node's event loop."""
Address = tuple[str, int]


class FaultHooks:
    """The hooks through which the harness injects faults into this node process and reads its state."""

    def __init__(self) -> None:
        self.failpoints = Failpoints()
        self.routes: dict[Address, Address] = {}
        self.clock_offset_ms = 0
        self.sync_delay_s = 0.0
        self.ballast: list[bytes] = []
        self.node: Node | None = None
        self.loop: asyncio.AbstractEventLoop | None = None

    def install(self) -> None:
        """Wraps what the faults act on."""
        self.failpoints.install()
        self._install_clock()
        self._install_disk()
        self._install_node()
        logging.REPEATS_MAX = sys.maxsize

    def install_routes(self) -> None:
        """Makes the node dial its peers through their proxies."""
        connect = dial.dial

        async def routed(loop: asyncio.AbstractEventLoop, host: str, port: int, **options: Any) -> socket.socket:
            return await connect(loop, *self.routes.get((host, port), (host, port)), **options)

        _replace(dial, "dial", routed)

    def _install_clock(self) -> None:
        time_ns = time.time_ns
        _replace(time, "time_ns", lambda: time_ns() + self.clock_offset_ms * 1_000_000)

    def _install_disk(self) -> None:
        from raftcache.storage.fs.disk import OsFile

        fdatasync = OsFile.fdatasync

        def slow_fdatasync(file: OsFile) -> None:
            if self.sync_delay_s:
                time.sleep(self.sync_delay_s)
            fdatasync(file)

        _replace(OsFile, "fdatasync", slow_fdatasync)

    def _install_node(self) -> None:
        from raftcache.node.node import Node

        make = Node.__init__

        def made(node: Node, *args: Any, **options: Any) -> None:
            make(node, *args, **options)
            self.node, self.loop = node, asyncio.get_running_loop()

        _replace(Node, "__init__", made)

    # --- Commands of the harness --------------------------------------------------------------------------------------

    def handle(self, request: dict[str, Any]) -> dict[str, Any]:
        """Executes one command of the harness, and returns the response."""
        match request["do"]:
            case "arm":
                self.failpoints.arm(request["point"], request["passes"], hold=request.get("hold", False))
            case "disarm":
                self.failpoints.disarm()
            case "clock":
                self.clock_offset_ms = request["offset_ms"]
            case "disk":
                self.sync_delay_s = request["delay_ms"] / 1000
            case "ballast":
                self.ballast = [b"x" * (1 << 20) for _ in range(request["mib"])]
            case "stall":
                if self.loop is not None:
                    self.loop.call_soon_threadsafe(time.sleep, request["ms"] / 1000)
            case "write memtables":
                self._on_loop(self._write_memtables)
            case "route":
                self.set_routes(request["routes"])
            case "states":
                return {"states": self._on_loop(self._states)}
            case "pages":
                return {"pages": self._on_loop(self._pages)}
            case "follower reads":
                engine = self.node.engine if self.node is not None else None
                return {"count": engine.pending.read_counts.by_follower if engine is not None else 0}
            case "disk reads":
                engine = self.node.engine if self.node is not None else None
                return {"count": engine._env.prefetcher.reads if engine is not None else 0}
            case other:
                raise ValueError(f"unknown request {other!r}")
        return {}

    def set_routes(self, routes: dict[str, str]) -> None:
        self.routes |= {_address(source): _address(target) for source, target in routes.items()}

    def _on_loop(self, function: Callable[[], list[dict[str, Any]]]) -> list[dict[str, Any]]:
        if self.loop is None:
            return []
        response: concurrent.futures.Future[list[dict[str, Any]]] = concurrent.futures.Future()

        def run() -> None:
            try:
                response.set_result(function())
            except Exception as error:  # noqa: BLE001 - handed on to whoever asked
                response.set_exception(error)

        self.loop.call_soon_threadsafe(run)
        return response.result(RESPONSE_SECONDS)

    def _write_memtables(self) -> list[dict[str, Any]]:
        """Starts to write each memtable to LMDB, as if it were full. It must run on the node's event loop."""
        if self.node is not None and (engine := self.node.engine) is not None:
            for replica in list(engine.replicas.values()):
                if replica.machine is not None and not replica.stopped and replica.machine.write_back.unstored_bytes:
                    engine.storage.flusher._store(replica)
        return []

    def _states(self) -> list[dict[str, Any]]:
        """Returns the applied index, role and state hash of each running replica. It must run on the node's event
        loop.
        """
        if self.node is None or self.node.engine is None:
            return []
        return [
            {
                "shard": replica.shard,
                "replica": replica.replica_id,
                "applied": replica.machine.applied_index,
                "term": replica.raft.term,
                "leads": replica.is_leader,
                "learner": replica.replica_id not in replica.raft.configuration.voters,
                "records": replica.machine.record_count,
                "hash": f"{replica.machine.state_hash:032x}",
            }
            for replica in self.node.engine.replicas.values()
            if replica.machine is not None and not replica.stopped
        ]

    def _pages(self) -> list[dict[str, Any]]:
        """Returns for each running replica of an open shard what is wrong with the pages of its collections, if anything, and how many
        records list pages that are still to be deleted. It must run on the node's event loop.
        """
        from raftcache.statemachine.model.collection_records import GARBAGE
        from tests.framework.statemachine.collections import page_problem

        engine = self.node.engine if self.node is not None else None
        return [
            {"problem": page_problem(replica.machine), "garbage": replica.machine.keys_in(GARBAGE)}
            for replica in (engine.replicas.values() if engine is not None else ())
            if replica.machine is not None and replica.is_open and not replica.stopped
        ]

    def serve(self, control: socket.socket) -> None:
        """Executes commands from the control socket. When the harness closes it, the process exits."""
        with control.makefile("rwb") as lines:
            for line in lines:
                request = json.loads(line)
                try:
                    response = self.handle(request)
                except Exception as error:  # noqa: BLE001 - the harness reports it
                    response = {"error": f"{type(error).__name__}: {error}"}
                with contextlib.suppress(OSError):
                    lines.write(json.dumps(response | {"id": request["id"]}).encode() + b"\n")
                    lines.flush()
        os._exit(1)


def _replace(owner: object, name: str, function: Callable[..., Any]) -> None:
    setattr(owner, name, function)


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, int(port)


def main() -> None:
    parser = argparse.ArgumentParser(description="Starts a node with hooks for faults.")
    parser.add_argument(
        "--control", type=int, required=True, metavar="FD", help="the socket on which the harness sends commands"
    )
    parser.add_argument("--bug", help="a deliberate bug of tests/simulation/zoo.py")
    parser.add_argument("--next-release", action="store_true", help="run as the made-up next release")
    parser.add_argument(
        "--arm", action="append", default=[], metavar="POINT:PASSES", help="a failpoint, from the start"
    )
    parser.add_argument(
        "--route", action="append", default=[], metavar="ADDRESS=ADDRESS", help="dial the second instead"
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help="-- serve ...")
    arguments = parser.parse_args()
    if arguments.next_release:
        become_next_release()
    hooks = FaultHooks()
    hooks.set_routes(dict(each.split("=") for each in arguments.route))
    for each in arguments.arm:
        name, _, passes = each.partition(":")
        hooks.failpoints.arm(name, int(passes or 0))
    hooks.install_routes()  # Before anything imports the transport, which takes the function by its name.
    if arguments.bug:
        importlib.import_module(ZOO).infect(arguments.bug)
    hooks.install()
    control = socket.socket(fileno=arguments.control)
    control.set_inheritable(False)
    threading.Thread(target=hooks.serve, args=(control,), name="faults", daemon=True).start()
    from raftcache.cli import main as cli

    sys.argv = ["raftcache", *(word for word in arguments.command if word != "--")]
    cli()


if __name__ == "__main__":
    main()
