"""`raftcache dev`: starts a cluster on this machine, and kills, pauses and restarts its nodes by name.

    raftcache dev ──► in the foreground until Ctrl-C   ─┐
    raftcache dev --detach                             ─┴─► dev ps | logs | kill | pause | resume | start | restart | stop

Rules of this file:
- The banner says where the data is and whether it is kept, before anybody has written any.
- A cluster is never left half started: if one node fails to start, all are stopped.
- `dev stop`, Ctrl-C and a failed start leave no process and no temporary data behind.
"""

import os
import select
import shlex
import signal
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import click

from raftcache.catalog.placement import shards_to_cover
from raftcache.catalog.settings import parse_replica_count
from raftcache.cli.dev import logs as dev_logs
from raftcache.cli.dev.lock import locked
from raftcache.cli.terminal import table
from raftcache.config.load import load, parse_assignment
from raftcache.errors import InvalidRequest
from raftcache.toolkit import dev_state
from raftcache.toolkit.dev_state import ADMIN_USER, DEFAULT_TAG, DevCluster, DevNode
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import JSON, note, output_option, plural, show, write_json
from raftcache.toolkit.pids import identity_of, is_alive, set_paused

POLL_SECONDS = 0.5
"""How often the foreground command checks whether its nodes are alive."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that stop a cluster in the foreground: Ctrl-C, `kill`, and a closed terminal."""
TARGET_VARIABLES = ("RAFTCACHE_ENDPOINTS", "RAFTCACHE_CA", "RAFTCACHE_CERT", "RAFTCACHE_KEY")
"""The environment variables that point commands at another cluster. If one is set, the banner advises to unset it."""
NODES_MAX = 9
"""The most nodes of a development cluster. More would show nothing new, and be slow on one machine."""
DEV_SHARDS_MAX = 256
"""The most shards of a development cluster, because each replica is an LMDB environment on this machine."""


def tag_option(function: Callable[..., None]) -> Callable[..., None]:
    """Adds `--tag` to a subcommand of `dev`. If it is not given, the tag of `raftcache dev --tag` applies."""
    return click.option("--tag", help="Name of the development cluster.")(function)


@click.group(invoke_without_command=True, subcommand_metavar="[COMMAND]")
@click.option("--nodes", type=click.IntRange(1, NODES_MAX), help="Number of nodes.  [default: 3, or one per replica]")
@click.option("--shards", type=click.IntRange(1, DEV_SHARDS_MAX), help="Number of shards.  [default: nodes / replicas]")
@click.option("--replicas", metavar="1|3|5|7", help="Replicas of each shard.  [default: 3]")
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep the data in this directory, and start from it.",
)
@click.option("--base-port", type=click.IntRange(1024, 65_000), help="Client port of the first node.  [default: 7400]")
@click.option("--random-ports", is_flag=True, help="Use random free ports.")
@click.option("--redis", is_flag=True, help="Also open ports for Redis, Redis Cluster and Sentinel clients.")
@click.option("--auth", is_flag=True, help="Enable access control, with a user `admin` and a random password.")
@click.option("--ephemeral", is_flag=True, help="Use a temporary directory, deleted at the end (default).")
@click.option("--detach", is_flag=True, help="Return when the cluster is ready; `raftcache dev stop` stops it.")
@click.option("--tag", help=f"Name of the cluster, if you run more than one.  [default: {DEFAULT_TAG}]")
@click.option(
    "--set", "settings", multiple=True, metavar="SECTION.KEY=VALUE", help="A setting for all nodes; may be repeated."
)
@click.option(
    "--ready-file", type=click.Path(path_type=Path, dir_okay=False), help="Also write the line of JSON to this file."
)
@output_option
@click.pass_context
def dev(
    ctx: click.Context,
    nodes: int | None,
    shards: int | None,
    replicas: str | None,
    data_dir: Path | None,
    base_port: int | None,
    random_ports: bool,
    redis: bool,
    auth: bool,
    ephemeral: bool,
    detach: bool,
    tag: str | None,
    settings: tuple[str, ...],
    ready_file: Path | None,
    output: str,
) -> None:
    """Start a cluster on this machine.

    The cluster runs until you press Ctrl-C or, with --detach, until you run `raftcache dev stop`. Other commands find
    it automatically. If standard output is not a terminal, the command prints one line of JSON when the cluster is
    ready.

    \b
    raftcache dev                              three nodes, one shard, temporary data
    raftcache dev --data-dir ./mycluster       keeps the data; the same command starts from it again
    raftcache dev --detach --random-ports      for scripts and tests
    raftcache dev --replicas 5                 five nodes, of which two may fail
    raftcache dev --redis                      then: redis-cli -p 7403, or redis-cli -c -p 7404
    raftcache dev --auth                       clients must log in; the banner shows how
    raftcache dev kill 2                       kill -9 of one node; the others keep running
    raftcache dev start 2                      start it again with its data
    raftcache dev logs 2 -f                    follow its log
    raftcache dev stop                         stop the cluster
    """
    ctx.obj = dev_state.check_tag(tag) if tag else None
    if ctx.invoked_subcommand is not None:
        return
    if ephemeral and data_dir is not None:
        raise click.UsageError("--ephemeral deletes its data at the end and --data-dir keeps it: choose one")
    if random_ports and base_port is not None:
        raise click.UsageError("--random-ports and --base-port cannot be used together")
    options = DevOptions(
        nodes,
        shards,
        data_dir,
        base_port,
        random_ports,
        list(settings),
        ctx.obj or DEFAULT_TAG,
        redis,
        auth,
        _replica_count(replicas),
    )
    _start_cluster(options, detach=detach, ready_file=ready_file, output=output)


@dataclass(frozen=True, slots=True)
class DevOptions:
    """The command-line options of `raftcache dev`. None means that an option was not given."""

    nodes: int | None
    shards: int | None
    data_dir: Path | None
    base_port: int | None
    random_ports: bool
    settings: list[str]
    tag: str
    redis: bool = False
    auth: bool = False
    replicas: int | None = None


def _replica_count(text: str | None) -> int | None:
    """Returns the value of `--replicas` as a number, or None if it was not given. Raises: `UsageError`."""
    if text is None:
        return None
    try:
        return parse_replica_count(text)
    except InvalidRequest as refusal:
        raise click.UsageError(f"--{refusal.message}") from None


# --- Starting -----------------------------------------------------------------------------------------------------


def _start_cluster(options: DevOptions, *, detach: bool, ready_file: Path | None, output: str) -> None:
    """Starts and announces a cluster. Without `detach`, it then waits for a signal and stops the cluster."""
    from raftcache.cli.dev import cluster as dev_cluster

    _check_settings(options.settings)
    if ready_file is not None:
        ready_file.unlink(missing_ok=True)
    # Treat SIGTERM and SIGHUP during the start like Ctrl-C, so that the nodes are stopped again. Unlike
    # `interrupt_on_termination`, this also replaces an inherited SIG_IGN, which the nodes would inherit in turn.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with locked(options.tag):
        cluster = _new_cluster(options)
        if not detach:
            cluster.supervisor = identity_of(os.getpid())
        dev_state.save(cluster)
        try:
            identity, shards = dev_cluster.start(cluster, auth=options.auth, replicas=options.replicas)
            ending = _open_signal_pipe() if not detach else None
            _announce(cluster, identity, shards=shards, detach=detach, ready_file=ready_file, output=output)
        except BaseException:
            # This includes Ctrl-C and a failure to print the banner. Nobody else would stop the nodes.
            dev_cluster.kill(cluster.nodes)
            dev_state.forget(cluster)
            raise
    if ending is not None:
        _supervise(cluster, ending)


def _announce(
    cluster: DevCluster, identity: int, *, shards: int, detach: bool, ready_file: Path | None, output: str
) -> None:
    """Reports that the cluster is ready: in the ready file, as a line of JSON, and as a banner."""
    from raftcache.cli.dev import cluster as dev_cluster

    document = dev_cluster.ready_document(cluster, identity, shards=shards)
    if ready_file is not None:
        dev_cluster.write_ready_file(ready_file, document)
    if output == JSON or not sys.stdout.isatty():
        write_json("dev-ready", document)
    if output != JSON:
        click.echo(_banner(cluster, identity, shards=shards, detach=detach), err=not sys.stdout.isatty())


def _open_signal_pipe() -> int:
    """Returns a descriptor that stop signals make readable, instead of interrupting the program."""
    reader, writer = os.pipe()

    def tell(number: int, frame: FrameType | None) -> None:
        os.write(writer, b".")

    for number in STOP_SIGNALS:
        signal.signal(number, tell)
    return reader


def _check_settings(settings: list[str]) -> None:
    """Validates `--set` before any node starts. Raises: `ConfigError`; `UsageError` for a reserved setting."""
    from raftcache.cli.dev.cluster import RESERVED_SECTIONS

    flags = dict(map(parse_assignment, settings))
    for path in flags:
        if path.partition(".")[0] in RESERVED_SECTIONS:
            raise click.UsageError(
                f"--set {path}: a development cluster chooses its own names, addresses and TLS settings"
            )
    load(flags=flags)


def _new_cluster(options: DevOptions) -> DevCluster:
    """Returns the description of the cluster to start, and creates its data directory. Raises: `CliError` if it is
    already running, or a port is in use.
    """
    from raftcache.cli.dev import cluster as dev_cluster

    _clear_stale(options.tag)
    saved = dev_state.load_layout(options.data_dir) if options.data_dir is not None else None
    if saved is not None:
        cluster = _reuse_cluster(saved, options)
    else:
        count = options.nodes or max(3, options.replicas or 3)
        if count < (options.replicas or 1):
            raise click.UsageError(f"--replicas {options.replicas} needs at least as many nodes, not --nodes {count}")
        ports = (
            dev_cluster.random_ports(count)
            if options.random_ports
            else dev_cluster.ports_from(options.base_port or 7400, count)
        )
        cluster = DevCluster(
            tag=options.tag,
            directory=Path(),
            ephemeral=options.data_dir is None,
            shards=options.shards or shards_to_cover(nodes=count, voters=options.replicas or 3),
            nodes=[dev_cluster.new_node(number, triple) for number, triple in enumerate(ports, 1)],
        )
    cluster.settings = options.settings
    if options.redis:
        dev_cluster.add_redis_ports(cluster.nodes, random=options.random_ports)
    dev_cluster.require_free_ports(cluster.nodes)
    if options.data_dir is None:
        cluster.directory = Path(tempfile.mkdtemp(prefix=f"raftcache-dev-{options.tag}-"))
    else:
        cluster.directory = options.data_dir.absolute()
        try:
            cluster.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise CliError(f"{cluster.directory} cannot be created: {error.strerror}", code=ExitCode.USAGE) from None
    dev_state.save_layout(cluster)
    return cluster


def _clear_stale(tag: str) -> None:
    """Forgets an earlier cluster with this tag. Raises: `CliError` if it is still running."""
    found = dev_state.load(tag)
    if found is None:
        return
    if found.alive:
        raise CliError(
            f"development cluster {tag!r} is already running: {', '.join(found.endpoints)}",
            code=ExitCode.PRECONDITION,
            hint="`raftcache dev ps` shows it, `raftcache dev stop` stops it; --tag NAME starts a second one"
            + (
                ""
                if any(node.state != "dead" for node in found.nodes)
                else "\nits nodes are dead: `raftcache dev start` brings them back"
            ),
        )
    note(f"forgetting development cluster {tag!r}, whose processes are gone")
    dev_state.forget(found)


def _reuse_cluster(saved: DevCluster, options: DevOptions) -> DevCluster:
    """Prepares a saved cluster for a new start. Raises: `CliError` if it is running, or the options contradict it."""
    first_port = int(saved.nodes[0].client.rpartition(":")[2])
    for option, asked, made in (
        ("--nodes", options.nodes, len(saved.nodes)),
        ("--shards", options.shards, saved.shards),
        ("--base-port", options.base_port, first_port),
    ):
        if asked is not None and asked != made:
            raise CliError(
                f"the cluster in {options.data_dir} was created with {option} {made}, not {asked}",
                code=ExitCode.PRECONDITION,
                hint=f"omit {option} to start it unchanged, or choose another --data-dir",
            )
    if options.random_ports:
        note(f"the cluster in {options.data_dir} keeps its ports; --random-ports applies only to a new cluster")
    owner = next((c for c in dev_state.running_clusters() if c.directory == saved.directory), None)
    if owner is not None:
        raise CliError(
            f"the cluster in {options.data_dir} is already running as {owner.tag!r}",
            code=ExitCode.PRECONDITION,
            hint=f"`raftcache dev stop --tag {owner.tag}` stops it",
        )
    saved.tag = options.tag
    return saved


def _addresses(node: DevNode) -> dict[str, str]:
    """Returns a node's addresses for users, keyed by their column headings."""
    redis = {name.upper(): address for name, address in node.redis.items()}
    return {"CLIENTS": node.client, **redis, "CONSOLE": f"http://{node.admin}/"}


def _banner(cluster: DevCluster, identity: int, *, shards: int, detach: bool) -> str:
    """Returns the text that greets the user: the nodes' addresses, where the data is, and commands to try."""
    count = len(cluster.nodes)
    tag = "" if cluster.tag == DEFAULT_TAG else f" --tag {cluster.tag}"
    endings = f"raftcache dev stop{tag}" if detach else f"Ctrl-C, or raftcache dev stop{tag}"
    kept = (
        f"TEMPORARY, deleted by {endings}"
        if cluster.ephemeral
        else f"kept; `raftcache dev --data-dir {shlex.quote(str(cluster.directory))}` starts from it again"
    )
    rows = [(node.name, *_addresses(node).values()) for node in cluster.nodes]
    nodes = table(("NODE", *_addresses(cluster.nodes[0])), rows)
    endpoints = ",".join(node.client for node in cluster.nodes)
    others = [c.tag for c in dev_state.running_clusters() if c.tag != cluster.tag]
    lines = [
        f"raftcache {plural(count, 'node')}, {plural(shards, 'shard')}, every shard has a leader (cluster {identity})",
        "",
        *(f"  {line}" for line in nodes.splitlines()),
        "",
        f"  data  {cluster.directory}",
        f"        {kept}",
        "",
        "  Try it" + ("" if detach else ", in another terminal") + ":",
    ]
    if elsewhere := [name for name in TARGET_VARIABLES if os.environ.get(name)]:
        lines.append(f"    unset {' '.join(elsewhere)}      # set here, and not for this cluster")
    if others and cluster.tag != DEFAULT_TAG:
        # Without endpoints, commands find only the default cluster, or the only one that runs.
        lines.append(f"    export RAFTCACHE_ENDPOINTS={endpoints}")
    password_file, redis_cli = shlex.quote(str(cluster.password_file)), "redis-cli"
    if cluster.password_file.exists():
        lines.append(
            f"    export RAFTCACHE_USER={ADMIN_USER} RAFTCACHE_PASSWORD_FILE={password_file}      # Python too"
        )
        redis_cli = f"REDISCLI_AUTH=$(cat {password_file}) redis-cli --user {ADMIN_USER}"
    if redis := cluster.nodes[0].redis.get("redis"):
        lines.append(f"    {redis_cli} -u redis://{redis} incr visits      # its keys are in --namespace redis-0")
    lines += [
        "    raftcache put greeting hello",
        "    raftcache get greeting",
        "    raftcache status",
        *_kill_suggestion(count, tag),
        "",
        "  From Python:",
        "    from raftcache import Client",
        f'    with Client("{endpoints}") as client:',
        '        client.put("greeting", b"hello")',
        "",
        f"  To stop it: {endings}",
    ]
    return "\n".join(lines)


def _kill_suggestion(nodes: int, tag_option: str) -> list[str]:
    """Returns the banner lines that suggest killing a node, and restarting it if the majority would be lost."""
    kill, start = f"raftcache dev kill 1{tag_option}", f"raftcache dev start 1{tag_option}"
    if nodes > 2:
        return [f"    {kill}      # kill -9: the others keep running; `{start}` brings it back"]
    return [f"    {kill}      # kill -9: without a majority the cluster waits", f"    {start}     # brings it back"]


# --- In the foreground --------------------------------------------------------------------------------------------


def _supervise(cluster: DevCluster, ending: int) -> None:
    """Reports each node that dies, and stops the cluster when the descriptor `ending` becomes readable."""
    from raftcache.cli.dev import cluster as dev_cluster

    told: set[object] = set()
    while not select.select([ending], [], [], POLL_SECONDS)[0]:
        dev_cluster.reap()
        found = dev_state.load(cluster.tag)
        if found is None or found.supervisor != cluster.supervisor:
            _note_if_possible("the cluster was stopped by another command")
            return
        for node in found.nodes:
            if node.state == "dead" and node.process not in told:
                told.add(node.process)
                _note_if_possible(f"{node.name} is dead; `raftcache dev start {node.name}` brings it back")
    _note_if_possible("stopping")
    with locked(cluster.tag):
        found = dev_state.load(cluster.tag)
        if found is not None and found.supervisor == cluster.supervisor:
            dev_cluster.stop(found)
    _note_if_possible(
        "stopped; no process is left" + (", the data is deleted" if cluster.ephemeral else ", the data is kept")
    )


def _note_if_possible(text: str) -> None:
    """Prints a note to standard error, and ignores a closed terminal: the nodes must be stopped all the same."""
    try:
        note(text)
    except OSError:
        # Later writes during the shutdown must not fail either.
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 - open until the end


# --- From another terminal ----------------------------------------------------------------------------------------


def _choose_tag(tag: str | None) -> str:
    """Returns the tag of the development cluster to act on: `--tag`, else the only cluster's, else the default tag.

    Raises: `UsageError` if there are several clusters and none has the default tag.
    """
    wanted = dev_state.check_tag(tag) if tag else click.get_current_context().obj
    if wanted is not None:
        return str(wanted)
    tags = dev_state.all_tags()
    if len(tags) == 1:
        return tags[0]
    if len(tags) > 1 and DEFAULT_TAG not in tags:
        raise click.UsageError(f"there are several development clusters: select one with --tag ({', '.join(tags)})")
    return DEFAULT_TAG


def _load_cluster(tag: str) -> DevCluster:
    """Returns the development cluster with this tag. Raises: `CliError` if there is none."""
    cluster = dev_state.load(tag)
    if cluster is None:
        others = dev_state.all_tags()
        raise CliError(
            f"there is no development cluster {tag!r}",
            code=ExitCode.NOT_FOUND,
            hint=f"select one with --tag: {', '.join(others)}" if others else "`raftcache dev` starts one",
        )
    return cluster


@dev.command()
@tag_option
@output_option
@click.pass_context
def ps(ctx: click.Context, tag: str | None, output: str) -> None:
    """List development clusters and their nodes.

    \b
    raftcache dev ps
    raftcache dev ps -o json | jq -r '.clusters[].nodes[] | select(.state == "dead") | .name'
    """
    wanted = tag or ctx.obj
    clusters = (
        [_load_cluster(dev_state.check_tag(wanted))]
        if wanted
        else [_load_cluster(each) for each in dev_state.all_tags()]
    )
    if output == JSON:
        write_json("dev-clusters", {"clusters": [_cluster_document(cluster) for cluster in clusters]})
        return
    if not clusters:
        note("no development cluster; `raftcache dev` starts one")
    for number, cluster in enumerate(clusters):
        if number:
            click.echo()
        kept = "temporary" if cluster.ephemeral else "kept"
        watched = "in the foreground" if _is_in_foreground(cluster) else "detached"
        click.echo(f"{cluster.tag}: {watched}, data {kept} in {cluster.directory}")
        rows = [(node.name, node.state, _pid_text(node), *_addresses(node).values()) for node in cluster.nodes]
        click.echo(table(("NODE", "STATE", "PID", *_addresses(cluster.nodes[0])), rows, right=("PID",)))


def _is_in_foreground(cluster: DevCluster) -> bool:
    """Returns whether the `raftcache dev` command that started this cluster without `--detach` is still running."""
    return cluster.supervisor is not None and is_alive(cluster.supervisor)


def _live_pid(node: DevNode) -> int | None:
    return node.process.pid if node.process is not None and node.state != "dead" else None


def _pid_text(node: DevNode) -> str:
    return str(_live_pid(node) or "-")


def _cluster_document(cluster: DevCluster) -> dict[str, object]:
    return {
        "tag": cluster.tag,
        "data_dir": str(cluster.directory),
        "ephemeral": cluster.ephemeral,
        "foreground": _is_in_foreground(cluster),
        "nodes": [
            {"name": node.name, "state": node.state, "pid": _live_pid(node), **node.addresses()}
            for node in cluster.nodes
        ],
    }


@dev.command()
@tag_option
@click.option("--all", "every", is_flag=True, help="All development clusters.")
@output_option
@click.pass_context
def stop(ctx: click.Context, tag: str | None, every: bool, output: str) -> None:
    """Stop a development cluster and delete its temporary data.

    \b
    raftcache dev stop
    raftcache dev stop --tag two
    raftcache dev stop --all
    """
    from raftcache.cli.dev import cluster as dev_cluster

    stopped = []
    # Other subcommands fall back to the only cluster. Here, one `dev stop` too many would then delete another cluster's
    # data.
    for each in dev_state.all_tags() if every else [_choose_tag(tag or ctx.obj or DEFAULT_TAG)]:
        with locked(each):
            cluster = _load_cluster(each)
            dev_cluster.stop(cluster)
        stopped.append({"tag": each, "data_dir": str(cluster.directory), "deleted": cluster.ephemeral})
        if output != JSON:
            kept = f"deleted {cluster.directory}" if cluster.ephemeral else f"the data is kept in {cluster.directory}"
            click.echo(f"stopped {each}; {kept}")
    if output == JSON:
        write_json("dev-stop", {"stopped": stopped})


Nodes = tuple[str, ...]


def _node_command(function: Callable[..., None]) -> click.Command:
    """Declares a subcommand that acts on the named nodes."""
    nodes_argument = click.argument("names", metavar="NODE...", nargs=-1, required=True)
    return dev.command()(nodes_argument(tag_option(output_option(function))))


def _for_each_node(tag: str | None, names: Nodes, act: Callable[[DevCluster, DevNode], str], output: str) -> None:
    """Calls `act` for each named node under the cluster's lock, and prints the outcome."""
    chosen = _choose_tag(tag)
    with locked(chosen):
        cluster = _load_cluster(chosen)
        for node in [cluster.node(name) for name in names]:
            text = act(cluster, node)
            if output != JSON:
                click.echo(text)
        if output == JSON:
            write_json("dev-cluster", _cluster_document(cluster))


def _set_paused(node: DevNode, paused: bool) -> None:
    """Pauses or resumes a node's process. Raises: `CliError` if the node is dead."""
    if node.process is None or not set_paused(node.process, paused):
        raise CliError(f"{node.name} is dead", hint=f"`raftcache dev start {node.name}` brings it back")


@_node_command
def kill(names: Nodes, tag: str | None, output: str) -> None:
    """Kill nodes (SIGKILL), to simulate a crash.

    No acknowledged write is lost, because every such write is on disk on a majority of the replicas.

    \b
    raftcache dev kill 2
    raftcache dev kill 1 2 3       all of them; `raftcache dev start` brings them back
    """
    from raftcache.cli.dev import cluster as dev_cluster

    def act(cluster: DevCluster, node: DevNode) -> str:
        if (pid := _live_pid(node)) is None:
            return f"{node.name} is already dead"
        dev_cluster.kill([node])
        return f"killed {node.name} (process {pid})"

    _for_each_node(tag, names, act, output)


@_node_command
def pause(names: Nodes, tag: str | None, output: str) -> None:
    """Pause nodes (SIGSTOP).

    Paused nodes keep their connections open, but do not respond.

    \b
    raftcache dev pause 1
    raftcache status               reports that it is down
    raftcache dev resume 1
    """

    def act(_: DevCluster, node: DevNode) -> str:
        _set_paused(node, True)
        return f"paused {node.name}"

    _for_each_node(tag, names, act, output)


@_node_command
def resume(names: Nodes, tag: str | None, output: str) -> None:
    """Resume paused nodes (SIGCONT)."""

    def act(_: DevCluster, node: DevNode) -> str:
        _set_paused(node, False)
        return f"resumed {node.name}"

    _for_each_node(tag, names, act, output)


@dev.command()
@click.argument("names", metavar="[NODE]...", nargs=-1)
@tag_option
@output_option
def start(names: Nodes, tag: str | None, output: str) -> None:
    """Start dead nodes again with their data.

    Without NODE, all dead nodes start.

    \b
    raftcache dev start 2
    """
    from raftcache.cli.dev import cluster as dev_cluster

    chosen = _choose_tag(tag)
    with locked(chosen):
        cluster = _load_cluster(chosen)
        nodes = [cluster.node(name) for name in names] or cluster.nodes
        dead = [node for node in nodes if node.state == "dead"]
        said = [f"{node.name} is already {node.state}" for node in nodes if node not in dead and names]
        _require_directory(cluster)
        dev_cluster.require_free_ports(dead)
        for node in dead:
            dev_cluster.spawn(cluster, node)
        dev_cluster.wait_ready(cluster, dead)
        said += [f"started {node.name} (process {_pid_text(node)})" for node in dead]
    show(output, "dev-cluster", _cluster_document(cluster), "\n".join(said or ["all nodes are already running"]))


def _require_directory(cluster: DevCluster) -> None:
    """Raises `CliError` if the data directory of a development cluster no longer exists."""
    if not cluster.directory.is_dir():
        raise CliError(
            f"the data of development cluster {cluster.tag!r} is gone: {cluster.directory}",
            hint="`raftcache dev stop` forgets it, `raftcache dev` starts a new one",
        )


@_node_command
def restart(names: Nodes, tag: str | None, output: str) -> None:
    """Stop nodes cleanly and start them again, one after the other.

    \b
    raftcache dev restart 1 2 3    a rolling restart: no request fails
    """
    from raftcache.cli.dev import cluster as dev_cluster

    def act(cluster: DevCluster, node: DevNode) -> str:
        dev_cluster.stop_node(node)
        dev_cluster.spawn(cluster, node)
        dev_cluster.wait_ready(cluster, [node])
        return f"restarted {node.name} (process {_pid_text(node)})"

    _for_each_node(tag, names, act, output)


@dev.command()
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0, 1_000_000),
    default=50,
    show_default=True,
    help="Number of lines to show per node.",
)
@tag_option
@output_option
def logs(names: Nodes, follow: bool, lines: int, tag: str | None, output: str) -> None:
    """Show the logs of nodes; without NODE, all logs merged by time.

    \b
    raftcache dev logs 2 -f
    raftcache dev logs -o json | jq 'select(.level == "warning")'
    """
    cluster = _load_cluster(_choose_tag(tag))
    nodes = [cluster.node(name) for name in names] or cluster.nodes
    dev_logs.show(cluster, nodes, lines=lines, follow=follow, as_json=output == JSON)
