"""Named places in a node at which it can be made to die: kill -9 from within, before or after a step takes effect.

The node knows nothing of this. The launcher wraps the named methods before the node starts (`launch.py`); unarmed, a wrapper
costs a dictionary look-up.

A point is armed with a number of passes to let go by first, so that a seed reaches the fifth write as well as the first.

A point can also *hold*: the thread that reaches it then waits for ever, while the rest of the node goes on.

Compiled code does not see a wrapper. On the compiled build the points in compiled modules are therefore left out, and reported so.
"""

import functools
import importlib.util
import os
import signal
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Point:
    """The location of a failpoint: a method of the node, and whether the process dies before or after it."""

    module: str
    owner: str
    """The name of the class that has the method, or "" for a function of the module."""
    method: str
    after: bool
    """Whether the step has been done when the process dies."""

    def load_owner(self) -> object:
        """Imports and returns the class or module that has the method."""
        module = importlib.import_module(self.module)
        return getattr(module, self.owner) if self.owner else module


def _around(name: str, module: str, owner: str, method: str) -> dict[str, Point]:
    return {
        f"before-{name}": Point(module, owner, method, after=False),
        f"after-{name}": Point(module, owner, method, after=True),
    }


ALL_POINTS: Mapping[str, Point] = {
    # The log.
    **_around("wal-write", "raftcache.storage.wal.wal", "Wal", "write"),
    **_around("wal-sync", "raftcache.storage.wal.wal", "Wal", "sync"),
    **_around("wal-mark", "raftcache.storage.wal.wal", "Wal", "mark_synced"),
    **_around("wal-collect", "raftcache.storage.wal.wal", "Wal", "delete_unneeded_segments"),
    **_around("wal-preallocate", "raftcache.storage.wal.wal", "Wal", "preallocate"),
    "before-fdatasync": Point("raftcache.storage.fs.disk", "OsFile", "fdatasync", after=False),
    "after-fdatasync": Point("raftcache.storage.fs.disk", "OsFile", "fdatasync", after=True),
    "after-rename": Point("raftcache.storage.fs.disk", "OsDisk", "rename", after=True),
    # Term and vote. Between the two copies is `after-fdatasync` with a pass or two.
    **_around("hard-state", "raftcache.storage.wal.hard_state", "HardStateFiles", "save"),
    # The state machine.
    **_around("apply", "raftcache.statemachine.machine", "StateMachine", "apply"),
    **_around("apply-configuration", "raftcache.statemachine.machine", "StateMachine", "apply_configuration"),
    **_around("state-flush", "raftcache.storage.state.database", "StateDatabase", "flush"),
    # Promises and replies.
    "before-promises": Point("raftcache.node.engine", "Engine", "_on_persisted", after=False),
    "after-promises": Point("raftcache.node.engine", "Engine", "_on_persisted", after=True),
    # A step of a membership change, or another change of the cluster metadata.
    **_around("configuration-record", "raftcache.shard.reconcile.replicated_document", "ReplicatedDocument", "update"),
    # Checkpoints and snapshots.
    **_around("checkpoint-begin", "raftcache.storage.state.checkpoints", "Checkpoints", "begin"),
    **_around("checkpoint-commit", "raftcache.storage.state.checkpoints", "Checkpoints", "_commit"),
    **_around("checkpoint-sync", "raftcache.storage.state.manifest", "ManifestWriter", "_sync_file"),
    # Each of these is passed twice, once for each copy of the manifest.
    **_around("checkpoint-manifest", "raftcache.storage.state.manifest", "", "_replace"),
    "after-checkpoint-rename": Point("raftcache.storage.state.manifest", "", "sync_directory", after=False),
    **_around("checkpoint-release", "raftcache.storage.state.checkpoints", "Checkpoints", "_on_durable"),
    "before-snapshot-send": Point("raftcache.storage.state.commit_stream", "SnapshotReader", "chunk", after=False),
    "before-snapshot-receive": Point(
        "raftcache.storage.state.incoming_snapshot", "IncomingSnapshotFile", "add", after=False
    ),
    "after-snapshot-receive": Point(
        "raftcache.storage.state.incoming_snapshot", "IncomingSnapshotFile", "finish", after=True
    ),
    **_around("snapshot-install", "raftcache.storage.state.store", "StateStore", "install"),
    "after-snapshot-switch": Point("raftcache.storage.state.store", "StateStore", "replace_by", after=True),
    "after-log-restart": Point("raftcache.storage.wal.replica_log", "ReplicaLog", "restart_after", after=True),
    # The steps of a split, at the leader of the shard.
    "after-split-copy-started": Point("raftcache.shard.split.split_copy", "SplitCopy", "start", after=True),
    "before-split-batch-confirmed": Point("raftcache.shard.split.split_copy", "SplitCopy", "_on_imported", after=False),
    **_around("split-last-step", "raftcache.shard.split.split_copy", "SplitCopy", "_take_last_step"),
    **_around("split-open", "raftcache.shard.split.splitter", "Splitter", "_open_children"),
    "before-split-opened": Point("raftcache.shard.split.splitter", "Splitter", "_on_opened", after=False),
    "after-split-record": Point("raftcache.shard.split.splitter", "Splitter", "_record", after=True),
    # The start itself.
    "after-recovery": Point("raftcache.storage.wal.wal", "Wal", "_begin", after=True),
    "after-state-verified": Point("raftcache.storage.state.verification", "StateVerification", "_verify", after=True),
    "after-meta-pages-restored": Point("raftcache.storage.lmdb.state", "", "restore_root", after=True),
    "after-state-open": Point("raftcache.storage.state.store", "StateStore", "open", after=True),
}


def _is_compiled(module: str) -> bool:
    spec = importlib.util.find_spec(module)
    return spec is not None and str(spec.origin).endswith(".so")


POINTS: Mapping[str, Point] = {name: point for name, point in ALL_POINTS.items() if not _is_compiled(point.module)}
"""The points at which a node of this build can be made to die."""
SNAPSHOT_POINTS = tuple(name for name in POINTS if "snapshot" in name or name == "after-log-restart")
"""The failpoints that a replica passes only while it sends or receives a snapshot."""
MEMBERSHIP_POINTS = tuple(name for name in POINTS if "configuration" in name)
SPLIT_POINTS = tuple(name for name in POINTS if "split" in name)
START_POINTS = tuple(
    name
    for name in POINTS
    if name.endswith(("recovery", "verified", "restored", "state-open", "hard-state", "after-rename"))
)
"""The failpoints that every start passes."""
ORDINARY_POINTS = tuple(
    name
    for name in POINTS
    if name not in (*SNAPSHOT_POINTS, *MEMBERSHIP_POINTS, *SPLIT_POINTS) and not name.endswith(("recovery", "restored"))
)
"""The failpoints that a node under load passes sooner or later."""
CHECKPOINT_THREAD_POINTS = tuple(
    name for name in POINTS if name.endswith(("-checkpoint-sync", "-manifest", "-checkpoint-rename"))
)
"""The failpoints that a checkpoint passes in its own thread, between its commit and the release of the previous one."""


class Failpoints:
    """The armed failpoints of this process. Reaching one kills the process with SIGKILL."""

    def __init__(self) -> None:
        self._armed: dict[str, int] = {}
        """For each armed failpoint, how many more times it is passed before it kills."""
        self._holding: set[str] = set()
        """The armed failpoints that stop their thread instead of killing the process."""
        self._lock = threading.Lock()

    def install(self) -> None:
        """Wraps every point. Once, before the node starts."""
        for name, point in POINTS.items():
            owner = point.load_owner()
            setattr(owner, point.method, self._wrapped(name, getattr(owner, point.method), after=point.after))

    def arm(self, name: str, passes: int = 0, *, hold: bool = False) -> None:
        """Makes the failpoint `name` kill the process, or with `hold` stop its thread, after `passes` passes."""
        assert name in POINTS, name
        self._holding = self._holding | {name} if hold else self._holding - {name}
        self._armed[name] = passes

    def disarm(self) -> None:
        self._armed.clear()

    def _wrapped(self, name: str, function: Callable[..., Any], *, after: bool) -> Callable[..., Any]:
        armed = self._armed

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if not after and name in armed:
                self._pass(name)
            result = function(*args, **kwargs)
            if after and name in armed:
                self._pass(name)
            return result

        return wrapper

    def _pass(self, name: str) -> None:
        with self._lock:  # points are passed in several threads
            left = self._armed.get(name)
            if left is None:
                return
            if left > 0:
                self._armed[name] = left - 1
                return
            os.write(2, f'{{"event": "failpoint", "point": "{name}"}}\n'.encode())
            if name not in self._holding:
                os.kill(os.getpid(), signal.SIGKILL)
        threading.Event().wait()
