"""The demo: it kills nodes of a cluster under load with kill -9, and then checks that no acknowledged write was lost.

    make demo

1. It starts three nodes with eight shards on this machine with `raftcache dev`, in a temporary data directory.
2. It loads every *.py file of the running Python's standard library: path -> content.
3. Clients write unique values, and read back acknowledged ones, until step 6. Each shard has two writers.
4. It kills the node that leads most shards. The others go on; then it starts that node again.
5. It kills all three nodes at once, and starts them again.
6. It reads every acknowledged write, and compares it byte for byte with what was sent.

Rules of this file:
- the clients' own record (`ledger.py`) is the truth; the cluster is judged only by its responses;
- exit status 0 means that every key was read back, and every value was right;
- no process is left behind, whatever happens. Data and logs are kept if something was wrong.

"The longest time without a leader" is measured as clients feel it: the longest time in which a shard acknowledged no
write. It includes detecting the failure, the election, and finding the new leader; after all nodes were killed, also
their restart.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from ledger import Ledger, Verdict, chunks, verify

import raftcache
from raftcache import ops
from raftcache.config.settings import Config
from raftcache.version import BUILD

NODES = 3
SHARDS = 8
WRITERS_PER_SHARD = 2
READERS = 4
LIMITS = Config().limits
"""The nodes' default limits. A larger file is not sent, and is counted as skipped."""
VALUE_BYTES_MAX = 1_000
"""The largest value that the writer threads send. The large values of the demo are the library's files."""
COMMAND_SECONDS = 120.0
"""The timeout of one `raftcache` command. The slowest starts three processes and waits for eight elections."""
COMEBACK_SECONDS = 60.0
"""How long the demo waits for every shard to acknowledge writes again after a kill."""
POLL_SECONDS = 0.05
SHOWN_MAX = 5
"""How many of the wrong keys the summary lists."""


class Failed(Exception):
    """The demo cannot go on. The message is shown to the user."""


# --- The cluster --------------------------------------------------------------------------------------------------


class Cluster:
    """Three nodes on this machine, controlled with `raftcache dev`."""

    def __init__(self, root: Path) -> None:
        self.directory = root / "cluster"
        self.endpoints: list[str] = []
        # A separate state directory and no settings, so that the user's own development cluster is left alone.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
        self._environment["XDG_STATE_HOME"] = str(root / "state")

    def start(self) -> None:
        """Starts the cluster, and waits until every shard has a leader. Raises: `Failed`."""
        ready = self._run(
            "dev", "--nodes", NODES, "--shards", SHARDS, "--detach", "--random-ports", "--data-dir", self.directory
        )
        self.endpoints = json.loads(ready)["endpoints"]

    def kill(self, names: list[str]) -> float:
        """Kills the named nodes at once with SIGKILL, and returns the monotonic time of that in seconds."""
        listed = json.loads(self._run("dev", "ps", "-o", "json"))
        processes = {node["name"]: node["pid"] for node in listed["clusters"][0]["nodes"]}
        dead = [name for name in names if processes[name] is None]
        if dead:
            raise Failed(f"{', '.join(dead)} ended by itself; its log says why")
        moment = time.monotonic()
        for name in names:
            os.kill(processes[name], signal.SIGKILL)
        return moment

    def restart_dead(self) -> None:
        """Starts the killed nodes, and waits until they listen. Their shards may have no leader yet."""
        self._run("dev", "start")

    def is_healthy(self) -> bool:
        """Returns whether all nodes respond and all shards have leaders."""
        return self._call("status").returncode == 0

    def stop(self) -> None:
        """Ends all nodes cleanly, if there are any. Raises: `Failed`."""
        if self.directory.exists():
            self._call("dev", "stop")

    def _run(self, *arguments: object) -> str:
        done = self._call(*arguments)
        if done.returncode != 0:
            raise Failed(f"`raftcache {' '.join(map(str, arguments))}` failed:\n{done.stderr.strip()}")
        return done.stdout

    def _call(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "raftcache.cli", *map(str, arguments)]
        try:
            # In a session of its own: Ctrl-C is for the demo, which then ends the cluster.
            return subprocess.run(
                command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=COMMAND_SECONDS,
                start_new_session=True,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise Failed(
                f"`raftcache {' '.join(map(str, arguments))}` takes longer than {COMMAND_SECONDS:.0f} s"
            ) from error


# --- Data and load --------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Library:
    """The contents of the standard library's files, by key."""

    files: dict[bytes, bytes] = field(default_factory=dict)
    skipped: Counter[str] = field(default_factory=Counter)
    """The number of files that were not loaded, by reason."""

    @property
    def size(self) -> int:
        return sum(map(len, self.files.values()))


def read_library(files_max: int | None) -> Library:
    """Reads up to `files_max` *.py files of this Python's standard library, without installed packages."""
    library = Library()
    top = Path(sysconfig.get_paths()["stdlib"])
    for path in sorted(top.rglob("*.py")):
        place = path.relative_to(top)
        if {"site-packages", "dist-packages"} & set(place.parts):
            continue
        if files_max is not None and len(library.files) >= files_max:
            library.skipped["beyond --files"] += 1
            continue
        key = f"stdlib/{place.as_posix()}".encode()
        try:
            content = path.read_bytes()
        except OSError:
            library.skipped["not readable"] += 1
            continue
        if len(key) > LIMITS.key_bytes_max:
            library.skipped[f"path longer than {LIMITS.key_bytes_max} bytes"] += 1
        elif len(content) > LIMITS.value_bytes_max:
            library.skipped[f"larger than {LIMITS.value_bytes_max:,} bytes"] += 1
        else:
            library.files[key] = content
    return library


def load(client: raftcache.Client, ledger: Ledger, files: dict[bytes, bytes]) -> None:
    """Writes the files in batches, and records each outcome in the ledger."""
    for chunk in chunks(files):
        results = client.batch([ops.put(key, value) for key, value in chunk], return_exceptions=True, timeout=30.0)
        for (key, value), result in zip(chunk, results, strict=True):
            if isinstance(result, raftcache.RaftCacheError):
                ledger.fail(key, value, result)
            else:
                ledger.acknowledge(key, value)


class Load:
    """The writer and reader threads that keep the cluster busy from `start` until `stop`."""

    def __init__(self, client: raftcache.Client, ledger: Ledger) -> None:
        self._client = client
        self._ledger = ledger
        self._stopping = threading.Event()
        self._tags = tags(client)
        self._threads = ThreadPoolExecutor(len(self._tags) * WRITERS_PER_SHARD + READERS, "client")
        self._running: list[Future[None]] = []

    def start(self) -> None:
        for shard, tag in self._tags.items():
            self._ledger.acknowledged_at[shard] = []
            for writer in range(WRITERS_PER_SHARD):
                self._running.append(self._threads.submit(self._write, shard, f"demo/{{{tag}}}/{writer}"))
        for reader in range(READERS):
            self._running.append(self._threads.submit(self._read, reader))

    def stop(self) -> None:
        """Ends all threads, and raises any unexpected exception of one of them."""
        self._stopping.set()
        self._threads.shutdown()
        for thread in self._running:
            thread.result()

    def has_answered_since(self, moment: float) -> bool:
        """Returns whether every shard has acknowledged a write after the monotonic time `moment`."""
        return all(times and times[-1] > moment for times in self._ledger.acknowledged_at.values())

    def _write(self, shard: int, prefix: str) -> None:
        ledger, dice = self._ledger, random.Random(prefix)
        times = ledger.acknowledged_at[shard]
        number = 0
        while not self._stopping.is_set():
            key, value = f"{prefix}/{number}".encode(), dice.randbytes(dice.randint(1, VALUE_BYTES_MAX))
            number += 1
            try:
                self._client.put(key, value)
            except raftcache.RaftCacheError as error:
                ledger.fail(key, value, error)
            else:
                times.append(time.monotonic())
                ledger.acknowledge(key, value)

    def _read(self, reader: int) -> None:
        ledger, dice = self._ledger, random.Random(reader)
        while not self._stopping.is_set():
            if not ledger.order:
                self._stopping.wait(POLL_SECONDS)
                continue
            key = dice.choice(ledger.order)
            try:
                entry = self._client.get(key)
            except raftcache.RaftCacheError as error:
                ledger.errors[error.reason] += 1
                continue
            ledger.reads += 1
            if entry is None or entry.value != ledger.acknowledged[key]:
                ledger.wrong_reads.append(key)


def tags(client: raftcache.Client) -> dict[int, str]:
    """Returns for each shard a hash tag whose keys it owns."""
    shard_map = client.shard_map()
    found: dict[int, str] = {}
    number = 0
    while len(found) < len(shard_map.shards):
        tag = f"t{number}"
        found.setdefault(shard_map.shard_of(f"{{{tag}}}").shard, tag)
        number += 1
    return found


def busiest(client: raftcache.Client) -> tuple[str, int]:
    """Returns the name of the node that leads most shards, and their number."""
    shard_map = client.shard_map()
    names = {node.address: node.name for node in shard_map.nodes}
    leads = Counter(names[shard.leader] for shard in shard_map.shards if shard.leader)
    if not leads:
        raise Failed("no shard has a leader")
    return leads.most_common(1)[0]


# --- The story ------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Story:
    """The measurements of the demo's phases, for its summary."""

    began: float = field(default_factory=time.monotonic)
    library: Library = field(default_factory=Library)
    loaded: int = 0
    load_seconds: float = 0.0
    calm_seconds: float = 0.0
    calm_writes: int = 0
    calm_reads: int = 0
    victim: str = ""
    victim_led: int = 0
    silence_of_one: float = 0.0
    silence_of_all: float = 0.0

    def say(self, text: str) -> None:
        """Prints a line of progress with the elapsed time."""
        print(f"{time.monotonic() - self.began:6.1f} s  {text}", file=sys.stderr, flush=True)


def wait(condition: Callable[[], bool], what: str) -> None:
    """Polls until `condition()` is true. Raises: `Failed`, naming `what`, after `COMEBACK_SECONDS`."""
    give_up = time.monotonic() + COMEBACK_SECONDS
    while not condition():
        if time.monotonic() > give_up:
            raise Failed(f"waited {COMEBACK_SECONDS:.0f} s for {what}")
        time.sleep(POLL_SECONDS)


def run(cluster: Cluster, story: Story, ledger: Ledger, options: argparse.Namespace) -> Verdict:
    """Runs all steps of the demo, and returns the result of reading everything back. Raises: `Failed`."""
    story.say(f"starting {NODES} {BUILD} nodes with {SHARDS} shards; their data: {cluster.directory}")
    cluster.start()
    with raftcache.Client(cluster.endpoints) as client:
        story.library = read_library(options.files)
        story.say(f"loading {len(story.library.files):,} files of the standard library")
        began = time.monotonic()
        load(client, ledger, story.library.files)
        story.load_seconds, story.loaded = time.monotonic() - began, len(ledger.acknowledged)

        clients = Load(client, ledger)
        clients.start()
        try:
            stay_calm(story, ledger, options.seconds)
            kill_one(cluster, client, clients, story, ledger, options.seconds)
            kill_all(cluster, clients, story, ledger, options.seconds)
        finally:
            story.say("stopping the clients")
            clients.stop()
        if options.sabotage:
            key = random.choice(ledger.order)
            client.delete(key)
            story.say(f"sabotage: removed {key!r} behind the ledger's back")
        sent = len(ledger.acknowledged) + len(ledger.unknown) + len(ledger.refused)
        story.say(f"reading back everything that was ever sent: {sent:,} keys")
        return verify(client, ledger)


def stay_calm(story: Story, ledger: Ledger, seconds: float) -> None:
    """Measures the throughput for `seconds` while all nodes are up."""
    story.say(f"{SHARDS * WRITERS_PER_SHARD} writers and {READERS} readers at work")
    began, writes, reads = time.monotonic(), len(ledger.order), ledger.reads
    time.sleep(seconds)
    story.calm_seconds = time.monotonic() - began
    story.calm_writes, story.calm_reads = len(ledger.order) - writes, ledger.reads - reads


def kill_one(
    cluster: Cluster, client: raftcache.Client, clients: Load, story: Story, ledger: Ledger, seconds: float
) -> None:
    """Kills the node that leads most shards, measures the outage, and starts the node again."""
    story.victim, story.victim_led = busiest(client)
    story.say(f"kill -9 {story.victim}, which leads {story.victim_led} of {SHARDS} shards")
    killed = cluster.kill([story.victim])
    dead = time.monotonic()
    wait(lambda: clients.has_answered_since(dead), "every shard to acknowledge writes again")
    story.say(f"every shard acknowledges writes again, {time.monotonic() - killed:.1f} s later")
    time.sleep(seconds)
    story.silence_of_one = ledger.longest_silence(killed, time.monotonic())
    story.say(f"starting {story.victim} again")
    cluster.restart_dead()
    wait(cluster.is_healthy, f"{story.victim} to be back")
    time.sleep(seconds)


def kill_all(cluster: Cluster, clients: Load, story: Story, ledger: Ledger, seconds: float) -> None:
    """Kills all nodes at once, starts them again, and measures the outage."""
    story.say("kill -9 of all three nodes at once")
    killed = cluster.kill([f"n{number}" for number in range(1, NODES + 1)])
    dead = time.monotonic()
    story.say("starting them again")
    cluster.restart_dead()
    wait(lambda: clients.has_answered_since(dead), "every shard to acknowledge writes again")
    story.say(f"every shard acknowledges writes again, {time.monotonic() - killed:.1f} s later")
    time.sleep(seconds)
    story.silence_of_all = ledger.longest_silence(killed, time.monotonic())


_BUILDS = {
    "compiled": "compiled; this load is no benchmark, see `make bench`",
    "interpreted": "interpreted, which is slower; the README has the speed of the compiled one",
}


def summary(story: Story, ledger: Ledger, verdict: Verdict) -> str:
    """Returns the table of results that the demo prints."""
    library = story.library
    skipped = ", ".join(f"{count:,} {why}" for why, count in library.skipped.items()) or "0"
    written = len(ledger.acknowledged) - story.loaded
    calm = story.calm_seconds or 1.0
    rows = [
        (
            "files loaded",
            f"{story.loaded:,} of {len(library.files):,}, {library.size / 1e6:.1f} MB in {story.load_seconds:.1f} s",
        ),
        ("files skipped", skipped),
        ("writes acknowledged", f"{len(ledger.acknowledged):,}: the files, and {written:,} small ones"),
        ("writes of unknown outcome", f"{len(ledger.unknown):,}, of which {verdict.unknown_there:,} took effect"),
        ("writes refused", f"{len(ledger.refused):,}"),
        ("reads meanwhile", f"{ledger.reads:,}, wrong {len(ledger.wrong_reads):,}"),
        (
            "load before the first kill",
            f"{story.calm_writes / calm:,.0f} writes/s, {story.calm_reads / calm:,.0f} reads/s",
        ),
        ("build", _BUILDS[BUILD]),
        ("longest time without a leader", ""),
        (f"  kill -9 of {story.victim}", f"{story.silence_of_one:.1f} s; it led {story.victim_led} of {SHARDS} shards"),
        ("  kill -9 of all three", f"{story.silence_of_all:.1f} s, their restart included"),
        ("verified byte for byte", f"{verdict.verified:,} acknowledged writes"),
        ("lost", f"{len(verdict.lost):,}"),
    ]
    for name, keys in (
        ("CHANGED", verdict.changed),
        ("COULD NOT BE READ", verdict.unread),
        ("LOST", verdict.lost),
        ("READ WRONGLY", ledger.wrong_reads),
    ):
        if keys:
            rows.append((name, f"{len(keys):,}: " + ", ".join(map(repr, keys[:SHOWN_MAX]))))
    lines = [f"{name:<31}{text}".rstrip() for name, text in rows]
    return "\n".join([f"demo of {NODES} nodes and {SHARDS} shards, {time.monotonic() - story.began:.0f} s", *lines])


# --- The program ----------------------------------------------------------------------------------------------------


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Kill nodes of a cluster under load and prove that nothing was lost.")
    parser.add_argument("--seconds", type=float, default=8.0, help="length of each of the four phases [default: 8]")
    parser.add_argument("--files", type=int, metavar="N", help="load at most so many files [default: all]")
    # For the demo's own test: removes one acknowledged key behind its back, which it must notice.
    parser.add_argument("--sabotage", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args(arguments)


def main(arguments: list[str] | None = None) -> int:
    """Runs the demo and returns its exit status: 0 if every acknowledged write was read back unchanged, 1 otherwise,
    130 if interrupted.
    """
    options = parse(arguments)
    root = Path(tempfile.mkdtemp(prefix="raftcache-demo-"))
    cluster, story, ledger = Cluster(root), Story(), Ledger()
    status = 1
    try:
        verdict = run(cluster, story, ledger, options)
        print(summary(story, ledger, verdict))
        status = 0 if verdict.good and not ledger.wrong_reads else 1
    except Failed as failure:
        print(f"demo: {failure}", file=sys.stderr)
    except KeyboardInterrupt:
        status = 130
    finally:
        story.say("stopping the nodes")
        cluster.stop()
        if status == 1:
            print(f"demo: the nodes' data and logs are kept in {root}", file=sys.stderr)
        else:
            shutil.rmtree(root, ignore_errors=True)
    return status


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _interrupt)
    sys.exit(main())
