"""Starts, initializes and stops the node processes of a development cluster.

Every node is a `raftcache serve` process in its own session, so Ctrl-C reaches only the command that supervises them.

Rules of this file:
- A process is recorded in the state file as soon as it starts, so `raftcache dev stop` finds it whatever happens next.
- Every wait polls a condition and has a timeout. If it fails, the error shows the end of the node's log.
- Callers hold the lock of the cluster's tag.
"""

import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.cluster.status_view import serving_shards
from raftcache.client.model.credentials import Credentials
from raftcache.config.load import ENVIRONMENT_PREFIX
from raftcache.config.settings import REDIS_PORTS
from raftcache.errors import Unavailable
from raftcache.storage.data_directory import ADMIN_TOKEN
from raftcache.toolkit import dev_state
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.dev_state import ADMIN_USER, DevCluster, DevNode
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural
from raftcache.toolkit.pids import ProcessIdentity, identity_of, send_signal, wait_gone, wait_until

HOST = "127.0.0.1"
PORTS_PER_NODE = 10
"""The distance between the first ports of two nodes, which gives the memorable 7400, 7410 and 7420."""
START_SECONDS = 60.0
"""Timeout for a node to listen. It takes about a second, or up to a minute on a very busy machine."""
LEADER_SECONDS = 60.0
STOP_SECONDS = 20.0
"""Timeout for a clean shutdown, in which a node transfers its leaderships for up to 5 s and then closes its state."""
TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGCONT)
"""The signals that shut a node down cleanly. A paused process handles SIGTERM only after SIGCONT."""
POLL_SECONDS = 0.05
RESERVED_SECTIONS = ("node", "listen", "tls")
"""The sections of the settings that `raftcache dev` chooses itself, and that users may not set."""
LOG_LINES_SHOWN = 8
RANDOM_PORTS = (10_000, 20_000)
"""The range of `--random-ports`. It lies below Linux's ephemeral ports (from 32768), so a killed node finds its ports
free when it restarts.
"""


# --- Ports --------------------------------------------------------------------------------------------------------


def ports_from(base: int, nodes: int) -> list[tuple[int, int, int]]:
    """Returns the client, peer and admin port of each node, from `base` up. Raises: `CliError` if one exceeds 65535."""
    ports = [(first, first + 1, first + 2) for first in range(base, base + nodes * PORTS_PER_NODE, PORTS_PER_NODE)]
    if ports[-1][2] > 65_535:
        raise CliError(f"--base-port {base} is too high for {nodes} nodes", code=ExitCode.USAGE)
    return ports


def require_free_ports(nodes: Iterable[DevNode]) -> None:
    """Checks that all ports of `nodes` are free. Raises: `CliError` that names the first port in use."""
    for node in nodes:
        for purpose, port in _ports_of(node).items():
            if not _is_free(port):
                raise CliError(
                    f"port {port} ({node.name}, for {purpose}) is in use by another process",
                    hint="choose other ports with --base-port or --random-ports, or find the process with: ss -ltnp "
                    f"'sport = :{port}'",
                )


def random_ports(nodes: int, taken: Collection[int] = ()) -> list[tuple[int, int, int]]:
    """Returns a random client, peer and admin port for each node. All are free, distinct, and not in `taken`."""
    found: list[int] = []
    for _ in range(1000):
        port = RANDOM_PORTS[0] + secrets.randbelow(RANDOM_PORTS[1] - RANDOM_PORTS[0])
        if port not in found and port not in taken and _is_free(port):
            found.append(port)
        if len(found) == 3 * nodes:
            return [(found[3 * n], found[3 * n + 1], found[3 * n + 2]) for n in range(nodes)]
    raise CliError(f"could not find {3 * nodes} free ports between {RANDOM_PORTS[0]} and {RANDOM_PORTS[1]}")


def new_node(number: int, ports: tuple[int, int, int]) -> DevNode:
    """Returns the record of the node `n<number>` with these client, peer and admin ports. It starts no process."""
    client, peer, admin = (f"{HOST}:{port}" for port in ports)
    return DevNode(f"n{number}", client, peer, admin)


def add_redis_ports(nodes: list[DevNode], *, random: bool) -> None:
    """Assigns the Redis ports to each node that has none. They follow the node's admin port, unless `random` is set."""
    if random:
        ports = random_ports(len(nodes), [port for node in nodes for port in _ports_of(node).values()])
    else:
        ports = ports_from(_ports_of(nodes[0])["metrics"] + 1, len(nodes))
    for node, own in zip(nodes, ports, strict=True):
        node.redis = node.redis or {name: f"{HOST}:{port}" for name, port in zip(REDIS_PORTS, own, strict=True)}


def _ports_of(node: DevNode) -> dict[str, int]:
    """Returns all ports of a node by their purpose, such as `clients` or `peers`."""
    addresses = {"clients": node.client, "peers": node.peer, "metrics": node.admin, **node.redis}
    return {purpose: int(address.rpartition(":")[2]) for purpose, address in addresses.items()}


def _is_free(port: int) -> bool:
    """Returns whether a node could listen on this local TCP port, by binding it for a moment."""
    with socket.socket() as probe:
        # Bind as the node will, so that connections in TIME_WAIT do not count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
            probe.listen(1)
        except OSError:
            return False
    return True


# --- Processes ----------------------------------------------------------------------------------------------------


def spawn(cluster: DevCluster, node: DevNode) -> None:
    """Starts a node's process on its existing data, without waiting for it to listen."""
    directory = cluster.node_directory(node)
    directory.mkdir(parents=True, exist_ok=True)
    ready_file = _ready_file(cluster, node)
    ready_file.unlink(missing_ok=True)
    settings = [
        f"node.name={node.name}",
        f"node.data_dir={directory / 'data'}",
        f"listen.client={node.client}",
        f"listen.peer={node.peer}",
        f"listen.admin={node.admin}",
        *(f"listen.{name}={address}" for name, address in node.redis.items()),
        "log.format=json",
        "console.key_browser=local",
        *cluster.settings,
    ]
    # -P: the working directory must not decide which code runs. In a clone it would be the interpreted build.
    command = [sys.executable, "-P", "-m", "raftcache.cli", "serve", "--ready-file", str(ready_file)]
    for setting in settings:
        command += ["--set", setting]
    with cluster.log(node).open("ab") as log:
        child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
            env=_environment(),
        )
    node.process = identity_of(child.pid)
    _children.append(child)
    dev_state.save(cluster)


def _environment() -> dict[str, str]:
    own = tuple(f"{ENVIRONMENT_PREFIX}{section.upper()}__" for section in RESERVED_SECTIONS)
    return {name: value for name, value in os.environ.items() if not name.startswith(own)}


_children: list[subprocess.Popen[bytes]] = []
"""The node processes that this command has started and not reaped yet."""


def reap() -> None:
    """Reaps the child processes that have exited, so that they leave no zombies."""
    for child in list(_children):
        if child.poll() is not None:
            _children.remove(child)


def wait_ready(cluster: DevCluster, nodes: Iterable[DevNode]) -> None:
    """Waits until `nodes` listen. Raises: `CliError` with the end of its log if a node exits or times out."""
    for node in nodes:
        if not wait_until(partial(_listens, cluster, node), START_SECONDS, poll_seconds=POLL_SECONDS):
            raise _start_failure(cluster, node, f"is not listening after {START_SECONDS:.0f} s")


def _listens(cluster: DevCluster, node: DevNode) -> bool:
    _require_alive(cluster, [node])
    return _ready_file(cluster, node).exists()


def _require_alive(cluster: DevCluster, nodes: Iterable[DevNode]) -> None:
    """Raises `CliError` with the end of its log if one of the starting `nodes` has exited."""
    reap()
    for node in nodes:
        if node.state == "dead":
            raise _start_failure(cluster, node, "ended")


def _ready_file(cluster: DevCluster, node: DevNode) -> Path:
    """Returns the path of the file that a development node writes once it listens."""
    return cluster.node_directory(node) / "ready.json"


def _start_failure(cluster: DevCluster, node: DevNode, what: str) -> CliError:
    return CliError(f"{node.name} {what}; the last lines of its log:", hint="\n".join(log_tail(cluster.log(node))))


def log_tail(log: Path) -> list[str]:
    """Returns the last few lines of a log file, or one line that says why it cannot be read."""
    try:
        return log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
    except OSError as error:
        return [f"{log}: {error.strerror}"]


# --- The cluster --------------------------------------------------------------------------------------------------


def _first_node(cluster: DevCluster, seconds: float) -> Target:
    """Returns the first node as a `Target`, with its admin token and a timeout of `seconds`."""
    node = cluster.nodes[0]
    token = cluster.node_directory(node) / "data" / ADMIN_TOKEN
    credentials = Credentials(token=token.read_bytes() if token.exists() else b"")
    return Target((node.client,), f"the development cluster {cluster.tag!r}", seconds, credentials=credentials)


def start(cluster: DevCluster, *, auth: bool, replicas: int | None = None) -> tuple[int, int]:
    """Starts all nodes, initializes the cluster if it is new, and waits until every shard has a leader. Returns the
    cluster's id and its number of shards. With `auth`, a new cluster gets access control, and an existing one must have it.

    Raises: `CliError`. The caller must then stop the nodes that have started.
    """
    for node in cluster.nodes:
        spawn(cluster, node)
    count = len(cluster.nodes)
    note(f"starting {plural(count, 'node')}")
    wait_ready(cluster, cluster.nodes)
    _init_cluster(cluster, auth=auth, replicas=replicas)
    return wait_leaders(cluster)


def _init_cluster(cluster: DevCluster, *, auth: bool, replicas: int | None) -> None:
    """Sends `Init` to the first node, unless it already belongs to a cluster. With `auth` it creates the user `admin`,
    whose random password it writes to a private file. Raises: `CliError` if the cluster exists without access control.
    """
    with AdminClient(_first_node(cluster, START_SECONDS)) as admin:
        existing = None
        # The call succeeds only if the node already belongs to a cluster.
        with suppress(CliError):
            existing = admin.cluster()
        if existing is not None:
            if auth and not existing.auth_enabled:
                hint = "start it without --auth, add an administrator, and run `raftcache auth enable`"
                raise CliError("the cluster exists, with access control off", code=ExitCode.PRECONDITION, hint=hint)
            if replicas not in (None, count := int(existing.settings.get("replicas", "3"))):
                note(f"the cluster keeps its replica count of {count}; `raftcache cluster set replicas` changes it")
            return
        request = admin_pb2.InitRequest(peer_addresses=[node.peer for node in cluster.nodes], shards=cluster.shards)
        request.replicas = replicas or 0
        if auth:
            # An interrupted start has left a plan with the password that is in the file.
            if not cluster.password_file.exists():
                cluster.password_file.touch(0o600)
                cluster.password_file.write_text(secrets.token_hex(16) + "\n")
            request.admin, request.admin_password = ADMIN_USER, cluster.password_file.read_bytes().strip()
        note(f"creating a cluster of {plural(cluster.shards, 'shard')}")
        admin.send(request)


def wait_leaders(cluster: DevCluster) -> tuple[int, int]:
    """Waits until all shards have a leader and all nodes respond. Returns the cluster's id and its number of shards.

    Raises: `CliError`.
    """
    missing = "no node responds"
    identity = shards = 0

    def all_led() -> bool:
        nonlocal missing, identity, shards
        _require_alive(cluster, cluster.nodes)
        try:
            with AdminClient(_first_node(cluster, 5.0)) as admin:
                info = admin.cluster()
        except (CliError, Unavailable) as error:
            missing = error.message
            return False
        identity, shards = info.cluster, len(serving_shards(info))
        leaderless = [str(shard.shard) for shard in info.shards if not shard.leader]
        silent = [node.name for node in info.nodes if not node.alive]
        missing = (
            f"no leader in shard {', '.join(leaderless)}" if leaderless else f"no response from {', '.join(silent)}"
        )
        return shards > 0 and not leaderless and not silent

    if not wait_until(all_led, LEADER_SECONDS, poll_seconds=POLL_SECONDS):
        raise CliError(
            f"the nodes are running, but after {LEADER_SECONDS:.0f} s: {missing}",
            code=ExitCode.UNAVAILABLE,
            hint="\n".join(line for node in cluster.nodes for line in [f"{node.name}:", *log_tail(cluster.log(node))]),
        )
    return identity, shards


def stop(cluster: DevCluster) -> None:
    """Stops all nodes and removes the state file. The nodes shut down cleanly only if their data is kept."""
    if not cluster.ephemeral and (left := _signal_and_wait(cluster.nodes, TERMINATION_SIGNALS)):
        note(f"{len(left)} of the nodes did not exit within {STOP_SECONDS:.0f} s and will be killed")
    kill(cluster.nodes)
    dev_state.forget(cluster)


def kill(nodes: Iterable[DevNode]) -> None:
    """Sends SIGKILL to `nodes` and waits until they have exited. Raises: `CliError` if some have not."""
    if left := _signal_and_wait(nodes, [signal.SIGKILL]):
        raise CliError(f"processes {', '.join(str(process.pid) for process in left)} are still running after SIGKILL")


def stop_node(node: DevNode) -> None:
    """Shuts one node down cleanly with SIGTERM, and waits for it to exit. Raises: `CliError` on a timeout."""
    if _signal_and_wait([node], TERMINATION_SIGNALS):
        raise CliError(
            f"{node.name} did not exit within {STOP_SECONDS:.0f} s",
            hint=f"`raftcache dev kill {node.name}` terminates it immediately",
        )


def _signal_and_wait(nodes: Iterable[DevNode], signals: Collection[signal.Signals]) -> list[ProcessIdentity]:
    """Sends `signals` to the processes of `nodes`, and returns those that have not exited after `STOP_SECONDS`."""
    processes = [node.process for node in nodes if node.process is not None]
    for process in processes:
        for number in signals:
            send_signal(process, number)
    left = wait_gone(processes, STOP_SECONDS)
    reap()
    return left


def ready_document(cluster: DevCluster, identity: int, *, shards: int) -> dict[str, object]:
    """Returns the JSON document that tells scripts that the cluster is ready. `identity` is the cluster's id."""
    return {
        "event": "ready",
        "tag": cluster.tag,
        "cluster": str(identity),
        "endpoints": [node.client for node in cluster.nodes],
        "admin_urls": [f"http://{node.admin}" for node in cluster.nodes],
        "shards": shards,
        "data_dir": str(cluster.directory),
        "ephemeral": cluster.ephemeral,
        "password_file": str(cluster.password_file) if cluster.password_file.exists() else None,
        "pid": os.getpid(),
        "nodes": [
            {"name": node.name, **node.addresses(), "pid": node.process.pid if node.process is not None else None}
            for node in cluster.nodes
        ],
    }


def write_ready_file(path: Path, document: dict[str, object]) -> None:
    """Atomically writes the `ready_document` to `path`, for scripts that wait for that file."""
    dev_state.write_file(path, json.dumps({"schema": "raftcache.dev-ready/v1", **document}))
