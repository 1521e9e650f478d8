"""Processes that read through a client cache (`reader_main.py`), and the proxies by which each can be cut off alone.

    reader ──► its own link to a node ──► the link of all clients to that node ──► node

So the faults that a nemesis injects into the links of clients act on the readers too.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable
from random import Random

from faults.history import Json, Op
from faults.system.cluster import Cluster
from faults.system.network import CLIENTS
from faults.system.processes import PACKAGE_ROOT, PROJECT_ROOT
from faults.system.proxy import Link
from faults.system.users import APPLICATION, environment_of

CACHE_BYTES = (10_000, 1_000_000)
"""The sizes from which each process draws that of its cache. The first holds 14 copies, and so evicts all the time."""


class CachingReader:
    """A client with a cache, in a process of its own that is restarted whenever it is killed."""

    def __init__(self, name: str, cluster: Cluster, random: Random, on_read: Callable[[Op], None]) -> None:
        """Creates the reader without starting it. `on_read` gets each successful read, without a client number."""
        self.name = name
        self.log = cluster.root / f"{name}.log"
        """The standard error of its processes."""
        self.links: dict[int, Link] = {}
        """Its own proxy for each node, by the node's gRPC port."""
        self.has_read = False
        self.is_slow = False
        """Whether a node refuses copies to the current process, because it has acknowledged recalls too slowly."""
        self._cluster = cluster
        self._random = random
        self._on_read = on_read
        self._process: asyncio.subprocess.Process | None = None

    async def run(self) -> int:
        """Runs one process after another until it is cancelled. If one ends by itself, it returns its exit status."""
        while (status := await self._run_process()) == -signal.SIGKILL:
            pass
        return status

    async def _run_process(self) -> int:
        """Starts a process, passes its reads on until it ends, and returns its exit status."""
        with self.log.open("ab") as log:
            process = self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "faults.system.reader_main", f"--bug={self._cluster.bug}"),
                f"--max-bytes={self._random.choice(CACHE_BYTES)}",
                *(node.address for node in self._cluster.nodes),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=os.environ
                | environment_of(self._cluster.user(APPLICATION))
                | {"PYTHONPATH": f"{PACKAGE_ROOT}{os.pathsep}{PROJECT_ROOT}"},
            )
        assert process.stdin is not None
        assert process.stdout is not None
        recalls, self.is_slow = 0, False
        try:
            self._send_routes()
            async for line in process.stdout:
                read = json.loads(line)
                extra = {"cache": read["cache"], "recalls": read["recalls"] - recalls}
                recalls, self.is_slow, self.has_read = read["recalls"], read["is_slow"], True
                times = read["start_ns"], read["end_ns"]
                self._on_read(
                    Op(0, read["key"], "read", None, read["value"], *times, "ok", node=self.name, extra=extra)
                )
            return await process.wait()
        finally:
            self.send_signal(signal.SIGKILL)
            await process.wait()
            process.stdin.close()
            with contextlib.suppress(OSError):
                await process.stdin.wait_closed()

    async def link_new_nodes(self, tasks: asyncio.TaskGroup) -> None:
        """Gives the reader a proxy for each node that it has none for. The proxies dial in `tasks`."""
        for node in [*self._cluster.nodes]:
            shared = self._cluster.network.links.get((CLIENTS, node.name))
            if shared is not None and node.client_port not in self.links:
                link = Link(f"{self.name}>{node.name}", ("127.0.0.1", shared.port), self._random, tasks)
                self.links[node.client_port] = link
                await link.start()
                self._send_routes()

    def begin_read(self, key: str) -> None:
        """Asks the process to read `key`, without waiting. A stopped process reads it as soon as it continues."""
        self._send({"key": key})

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal to the current process, if there is one."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)

    def _send_routes(self) -> None:
        self._send({"routes": {str(port): link.port for port, link in self.links.items()}})

    def _send(self, command: Json) -> None:
        stdin = self._process.stdin if self._process is not None else None
        if stdin is not None and not stdin.is_closing():
            stdin.write(json.dumps(command).encode() + b"\n")
