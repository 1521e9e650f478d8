"""The state that `raftcache dev` keeps between commands: two small files for each development cluster.

    $XDG_STATE_HOME/raftcache/dev/TAG.json      the state file, while the cluster runs: nodes, processes, data directory
    DATA_DIR/dev.json                           the layout, as long as the data exists: nodes, ports, number of shards

Rules of this file:
- A file is replaced atomically, and only under the lock of its tag (`raftcache.cli.dev.lock`).
- A process is recorded with its start time (`pids`), so a stale file never leads to another process.
- A data directory is deleted only if its own layout file says that it is temporary.
"""

import contextlib
import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import click

from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.pids import ProcessIdentity, is_alive, is_paused

DEFAULT_TAG = "default"
SCHEMA = "raftcache.dev-state/v1"
DATA_FILE = "dev.json"
ADMIN_USER = "admin"
"""The name of the administrator of a development cluster that is created with `--auth`."""

_TAG = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(slots=True)
class DevNode:
    """One node of a development cluster: its name, its client, peer and admin addresses, and its process."""

    name: str
    client: str
    peer: str
    admin: str
    process: ProcessIdentity | None = None
    """The process that was started last for this node. It may have exited."""
    redis: dict[str, str] = field(default_factory=dict)
    """The node's Redis addresses by their names in `[listen]`; empty without `--redis`."""

    @property
    def state(self) -> str:
        if self.process is None or not is_alive(self.process):
            return "dead"
        return "paused" if is_paused(self.process) else "running"

    def addresses(self) -> dict[str, str]:
        """Returns all addresses of the node, by their names in `[listen]`."""
        return {"client": self.client, "peer": self.peer, "admin": self.admin, **self.redis}


@dataclass(slots=True)
class DevCluster:
    """A cluster that `raftcache dev` has started on this machine. Its `tag` is the name that tells it from others."""

    tag: str
    directory: Path
    """The directory that holds the data and the log of every node."""
    ephemeral: bool
    """Whether `directory` is temporary, and is deleted when the cluster stops."""
    shards: int
    settings: list[str] = field(default_factory=list)
    """Extra settings for all nodes, each as `section.key=value`."""
    nodes: list[DevNode] = field(default_factory=list)
    supervisor: ProcessIdentity | None = None
    """The `raftcache dev` process that runs the cluster in the foreground, or None if the cluster is detached."""

    @property
    def alive(self) -> bool:
        """Whether any node of the cluster, or its foreground command, is still running."""
        processes = [*(node.process for node in self.nodes), self.supervisor]
        return any(process is not None and is_alive(process) for process in processes)

    def node_directory(self, node: DevNode) -> Path:
        """Returns the directory of one node, inside the development cluster's data directory."""
        return self.directory / node.name

    @property
    def password_file(self) -> Path:
        """The file with the password of the user `admin`. It exists only if the cluster was created with `--auth`."""
        return self.directory / "admin.password"

    def log(self, node: DevNode) -> Path:
        return self.node_directory(node) / "log.jsonl"

    def node(self, text: str) -> DevNode:
        """Returns the node whose name or number (from 1) is `text`. Raises: `CliError` if there is none."""
        for number, node in enumerate(self.nodes, 1):
            if text in (node.name, str(number)):
                return node
        names = ", ".join(f"{number} ({node.name})" for number, node in enumerate(self.nodes, 1))
        raise CliError(
            f"development cluster {self.tag!r} has no node {text!r}",
            code=ExitCode.NOT_FOUND,
            hint=f"its nodes are {names}",
        )

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client addresses of the running nodes, or of all nodes if none is running."""
        running = tuple(node.client for node in self.nodes if node.state == "running")
        return running or tuple(node.client for node in self.nodes)


# --- Files --------------------------------------------------------------------------------------------------------


def state_directory() -> Path:
    """Returns the directory of the state files, following the XDG base directory specification."""
    home = os.environ.get("XDG_STATE_HOME", "")
    base = Path(home) if Path(home).is_absolute() else Path.home() / ".local" / "state"
    return base / "raftcache" / "dev"


def check_tag(tag: str) -> str:
    """Returns `tag` if it is a valid name for a development cluster and its files. Raises: `UsageError`."""
    if not _TAG.fullmatch(tag):
        raise click.UsageError(f"{tag!r} is not a valid tag: use letters, digits, '.', '_' and '-', at most 63 of them")
    return tag


def load(tag: str) -> DevCluster | None:
    """Returns the saved state of the development cluster `tag`, or None. Its processes may have exited.

    Raises: `CliError` if the state file is unreadable.
    """
    hint = (
        "this file lists the processes of a development cluster; check for running `raftcache serve` "
        "processes, then delete the file"
    )
    return _read(state_directory() / f"{tag}.json", hint)


def save(cluster: DevCluster) -> None:
    directory = state_directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(directory / f"{cluster.tag}.json", json.dumps(_encode(cluster), indent=1))


def forget(cluster: DevCluster) -> None:
    """Deletes a development cluster's state file, and its data if that is temporary. Its nodes must have exited."""
    assert all(node.state == "dead" for node in cluster.nodes), cluster
    if cluster.ephemeral:
        _delete_ephemeral(cluster.directory)
    (state_directory() / f"{cluster.tag}.json").unlink(missing_ok=True)


def save_layout(cluster: DevCluster) -> None:
    """Saves the cluster's nodes, ports and number of shards in its data directory, so that it can be started again."""
    document = _encode(cluster)
    for node in document["nodes"]:
        node.pop("process")
    document.pop("supervisor")
    write_file(cluster.directory / DATA_FILE, json.dumps(document, indent=1))


def load_layout(directory: Path) -> DevCluster | None:
    """Returns the cluster that is saved in a data directory, or None. Raises: `CliError` if that is unreadable."""
    return _read(directory / DATA_FILE, "choose another --data-dir")


def _read(path: Path, hint: str) -> DevCluster | None:
    try:
        return _decode(json.loads(path.read_text()))
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, OSError) as error:
        raise CliError(f"{path} cannot be read: {error}", hint=hint) from error


def write_file(path: Path, text: str) -> None:
    """Replaces the file at `path` atomically with `text` and a newline. Raises: `CliError`."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}.new")
    try:
        temporary.write_text(text + "\n")
        temporary.replace(path)
    except OSError as error:
        raise CliError(
            f"{path} cannot be written: {error.strerror}", hint="free some space, or choose another directory"
        ) from error


def _delete_ephemeral(directory: Path) -> None:
    """Deletes a data directory, but only if the `dev.json` in it marks it as temporary."""
    shape = load_layout(directory)
    if shape is not None and shape.ephemeral:
        import shutil

        shutil.rmtree(directory, ignore_errors=True)


def all_tags() -> list[str]:
    """Returns the tags of all development clusters that have a state file, sorted."""
    return sorted(path.stem for path in state_directory().glob("*.json"))


def running_clusters() -> list[DevCluster]:
    """Returns the development clusters that have at least one live node. It skips unreadable state files."""
    found = []
    for tag in all_tags():
        with contextlib.suppress(CliError):
            cluster = load(tag)
            if cluster is not None and any(node.state != "dead" for node in cluster.nodes):
                found.append(cluster)
    return found


# --- The file's form ----------------------------------------------------------------------------------------------


def _encode(cluster: DevCluster) -> dict[str, Any]:
    """Returns a development cluster with its nodes and processes as the JSON document of its state file."""
    return {"schema": SCHEMA, **asdict(cluster), "directory": str(cluster.directory)}


def _decode(document: dict[str, Any]) -> DevCluster:
    """Decodes the JSON of a state file or layout file. Raises: `ValueError` if it has another schema."""
    if document["schema"] != SCHEMA:
        raise ValueError(f"its schema is {document['schema']!r}, not {SCHEMA!r}")
    return DevCluster(
        tag=document["tag"],
        directory=Path(document["directory"]),
        ephemeral=document["ephemeral"],
        shards=document["shards"],
        settings=document["settings"],
        supervisor=_decode_process(document.get("supervisor")),
        nodes=[
            DevNode(
                node["name"],
                node["client"],
                node["peer"],
                node["admin"],
                _decode_process(node.get("process")),
                node.get("redis", {}),
            )
            for node in document["nodes"]
        ],
    )


def _decode_process(document: dict[str, Any] | None) -> ProcessIdentity | None:
    return None if document is None else ProcessIdentity(int(document["pid"]), str(document["started"]))
