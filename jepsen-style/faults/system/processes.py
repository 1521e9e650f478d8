"""Starts, kills, pauses and restarts node processes, and sends commands to their fault hooks (`launch.py`).

Rules of this file:
- Only processes that were started here are signalled, by their id.
- Every wait has a bound.
- `kill` always sends SIGKILL. A clean shutdown is `stop`.
"""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from tests.framework.processes.ports import free_port

START_SECONDS = 60.0
COMMAND_SECONDS = 6.0
STOP_SECONDS = 30.0
POLL_SECONDS = 0.02
PACKAGE_ROOT = Path(__file__).resolve().parents[2]
"""`jepsen-style/`, where this package is found by the nodes too."""
PROJECT_ROOT = PACKAGE_ROOT.parent


class CommandFailed(Exception):
    """A node did not execute a command of the harness: it is dead or paused, or it returned an error."""


class Volume(Protocol):
    """A disk of its own that holds a node's data directory (`disks.py`)."""

    path: Path

    def close(self) -> None: ...


async def became_true(condition: Callable[[], bool], seconds: float) -> bool:
    """Polls a condition, and returns whether it became true within `seconds`."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        if loop.time() > deadline:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True


async def wait_until(condition: Callable[[], bool], what: str, seconds: float = START_SECONDS) -> None:
    """Polls a condition until it is true. Raises: `TimeoutError`, whose message names `what`."""
    if not await became_true(condition, seconds):
        raise TimeoutError(f"waited {seconds:.0f} s for {what}")


class Node:
    """One node under test. Its directory, ports and settings stay the same across restarts of its process."""

    def __init__(self, name: str, directory: Path, settings: Mapping[str, object], *, bug: str = "") -> None:
        self.name = name
        self.directory = directory
        self.settings = dict(settings)
        self.bug = bug
        self.upgraded = False
        """Whether its next process runs the made-up next release (`tests/framework/processes/releases.py`)."""
        self.client_port, self.peer_port, self.admin_port = free_port(), free_port(), free_port()
        self.redis_port = free_port()
        self.volume: Volume | None = None
        self.process: subprocess.Popen[bytes] | None = None
        self.paused = False
        self.starts = 0
        self.exits: list[int] = []
        """The status of every process that ended, in order; -9: killed."""
        self.routes: dict[str, str] = {}
        """The proxy address that the node dials for each peer address."""
        self._control: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._command_ids = itertools.count(1)
        self._command_lock = asyncio.Lock()
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def data(self) -> Path:
        return (self.volume.path if self.volume is not None else self.directory) / "data"

    @property
    def log(self) -> Path:
        return self.directory / "log.jsonl"

    @property
    def address(self) -> str:
        """The address of the node's gRPC port without a proxy, which the harness uses for its own calls."""
        return f"127.0.0.1:{self.client_port}"

    @property
    def peer_address(self) -> str:
        return f"127.0.0.1:{self.peer_port}"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def up(self) -> bool:
        """Whether the process runs and is not paused."""
        return self.running and not self.paused

    @property
    def listening(self) -> bool:
        """Whether the process runs, is not paused, and has finished starting."""
        return self.up and self._ready_file.exists()

    # --- Starting and stopping ----------------------------------------------------------------------------------------

    async def start(self, *, arm: Mapping[str, int] | None = None, wait: bool = True) -> None:
        """Starts a process on the existing data, unless one runs. `arm` maps failpoints to the number of passes before
        they kill.

        Raises: `TimeoutError`; `RuntimeError` if it exits before it listens, with `wait` and nothing armed.
        """
        if self.running:
            return
        if self.exit_status is not None:
            self.exits.append(self.exit_status)
        self._ready_file.unlink(missing_ok=True)
        settings = {
            "node.name": self.name,
            "node.data_dir": self.data,
            "listen.client": self.address,
            "listen.peer": self.peer_address,
            "listen.admin": f"127.0.0.1:{self.admin_port}",
            "listen.redis": f"127.0.0.1:{self.redis_port}",
            "log.format": "json",
        } | self.settings
        paths = [PACKAGE_ROOT, PROJECT_ROOT]
        ours, theirs = socket.socketpair()
        command = [sys.executable, "-P", "-m", "faults.system.launch", "--control", str(theirs.fileno())]
        command += [f"--arm={point}:{passes}" for point, passes in (arm or {}).items()]
        command += [f"--route={source}={target}" for source, target in self.routes.items()]
        command += [f"--bug={self.bug}"] if self.bug else []
        command += ["--next-release"] if self.upgraded else []
        command += ["--", "serve", "--ready-file", str(self._ready_file)]
        command += [f"--set={key}={value}" for key, value in settings.items()]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(  # noqa: ASYNC220 - a fork of a few milliseconds, in a test harness
                command,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
                cwd=PROJECT_ROOT,
                pass_fds=[theirs.fileno()],
                env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))},
            )
        theirs.close()
        self._close_control()
        self._control = await asyncio.open_connection(sock=ours)
        self.paused = False
        self.starts += 1
        if wait:
            await self.wait_ready(may_die=bool(arm))

    async def wait_ready(self, *, may_die: bool = False) -> None:
        """Waits until the node listens or, with `may_die`, has exited. Raises: `TimeoutError`, `RuntimeError`."""

        def ready() -> bool:
            if self._ready_file.exists():
                return True
            if not self.running:
                if may_die:
                    return True
                raise RuntimeError(f"{self.name} ended with {self.exit_status}:\n{self.tail()}")
            return False

        await wait_until(ready, f"{self.name} to listen")

    @property
    def _ready_file(self) -> Path:
        return self.directory / "ready.json"

    @property
    def exit_status(self) -> int | None:
        return None if self.process is None else self.process.poll()

    def kill(self) -> bool:
        """Sends SIGKILL, and waits until the process is gone. Returns whether one was running."""
        if self.process is None or not self.running:
            return False
        os.kill(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.paused = False
        return True

    def pause(self) -> bool:
        """Sends SIGSTOP, and waits until all threads have stopped. Returns whether the node was up."""
        if self.process is None or not self.up:
            return False
        os.kill(self.process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        self.paused = True
        return True

    def resume(self) -> None:
        if self.process is not None and self.running and self.paused:
            os.kill(self.process.pid, signal.SIGCONT)
        self.paused = False

    async def stop(self) -> int | None:
        """Sends SIGTERM, waits for the exit, and returns its status. Raises: `TimeoutError`."""
        if self.process is None or not self.up:
            return self.exit_status
        os.kill(self.process.pid, signal.SIGTERM)
        await wait_until(lambda: not self.running, f"{self.name} to stop", STOP_SECONDS)
        return self.exit_status

    def wipe(self) -> None:
        """Deletes the data directory. The process must not be running."""
        assert not self.running, f"{self.name} runs"
        shutil.rmtree(self.data, ignore_errors=True)

    def close(self) -> None:
        """Kills the process and unmounts its disk."""
        self.resume()
        self.kill()
        self._close_control()
        if self.volume is not None:
            self.volume.close()
            self.volume = None

    def _close_control(self) -> None:
        if self._control is not None:
            self._control[1].close()
            self._control = None

    # --- Commands -----------------------------------------------------------------------------------------------------

    async def send_command(self, do: str, **details: object) -> dict[str, Any]:
        """Sends a command to the node's fault hooks (`launch.FaultHooks.handle`), and returns the response. Raises:
        `CommandFailed`.
        """
        async with self._command_lock:
            if self._control is None or not self.up:
                raise CommandFailed(f"{self.name} does not run")
            reader, writer = self._control
            if writer.is_closing():  # uvloop would raise RuntimeError
                raise CommandFailed(f"{self.name} has ended")
            number = next(self._command_ids)
            try:
                async with asyncio.timeout(COMMAND_SECONDS):
                    writer.write(json.dumps({"do": do, "id": number, **details}).encode() + b"\n")
                    response: dict[str, Any] = {}
                    while response.get("id") != number:  # earlier ones may have come too late for their asker
                        line = await reader.readline()
                        if not line:
                            raise CommandFailed(f"{self.name} has ended")
                        response = json.loads(line)
            except (OSError, TimeoutError) as error:
                raise CommandFailed(f"{self.name}: {error!r}") from error
        if "error" in response:
            raise CommandFailed(f"{self.name}: {response['error']}")
        return response

    async def try_command(self, do: str, **details: object) -> bool:
        """Sends a command to the node's fault hooks, and returns whether it was executed. A dead or paused node fails it."""
        try:
            await self.send_command(do, **details)
        except CommandFailed:
            return False
        return True

    # --- The node's log -----------------------------------------------------------------------------------------------

    def tail(self, lines: int = 15) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:]) if self.log.exists() else ""

    def events(self, *names: str, since: int = 0) -> list[dict[str, Any]]:
        """Returns the log records with these event names, from all processes of the node, starting at byte offset
        `since`.
        """
        found = []
        if self.log.exists():
            for line in self.log.read_bytes()[since:].splitlines():
                with contextlib.suppress(ValueError):
                    record = json.loads(line)
                    if isinstance(record, dict) and record.get("event") in names:
                        found.append(record)
        return found
