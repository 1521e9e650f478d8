"""`raftcache serve`: runs one node, or the supervisor of several, until SIGTERM.

Rules of this file:
- Standard output gets one line of JSON when the node listens. The log goes to standard error.
- Invalid settings and the data of another release exit with `USAGE`, and other errors with `FAILURE`, so that a service
  manager knows when a restart is useless.
- The server is imported only when the command runs, and no other command with it, because a restart must be fast.
"""

import contextlib
import faulthandler
import gc
import json
import os
import select
import signal
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftcache.cli.server.config import check_auth, check_certificates
from raftcache.net.addresses import format_address
from raftcache.toolkit.exits import CliError, ExitCode

if TYPE_CHECKING:
    from raftcache.config.settings import Config
    from raftcache.server.process import ListenAddresses

FLAGS = {
    "data_dir": "node.data_dir",
    "name": "node.name",
    "processes": "node.processes",
    "listen_client": "listen.client",
    "listen_peer": "listen.peer",
    "listen_admin": "listen.admin",
    "advertise": "listen.advertise",
    "log_level": "log.level",
    "log_format": "log.format",
}
"""The settings that have their own flag, by the flag's parameter name. All others are set with `--set`."""


@click.command()
@click.option("--config", "config_path", type=click.Path(path_type=Path), metavar="FILE", help="TOML file of settings.")
@click.option("--set", "assignments", multiple=True, metavar="SECTION.KEY=VALUE", help="One setting; may be repeated.")
@click.option("--data-dir", metavar="DIR", help="Data directory.")
@click.option("--name", help="Name in lists and logs.  [default: the host name]")
@click.option("--processes", metavar="N|auto", help="Nodes to run on this host; auto: one per core.  [default: 1]")
@click.option(
    "--node-number", type=int, hidden=True, help="Set by the supervisor: the number of this node on its host."
)
@click.option("--listen-client", metavar="HOST:PORT", help="Address for clients.  [default: 127.0.0.1:7400]")
@click.option("--listen-peer", metavar="HOST:PORT", help="Address for other nodes.  [default: 127.0.0.1:7401]")
@click.option(
    "--listen-admin", metavar="HOST:PORT", help="Address for metrics and probes (HTTP).  [default: 127.0.0.1:7402]"
)
@click.option(
    "--advertise", metavar="HOST", help="Host that others connect to. For a single port, use the form peer=HOST:PORT."
)
@click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error.")
@click.option("--log-format", metavar="FORMAT", help="json, console or auto.")
@click.option("--insecure", is_flag=True, help="Allow non-loopback addresses without TLS or authentication.")
@click.option(
    "--ready-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the node's addresses to this file as JSON once it is listening, and remove it on exit.",
)
def serve(
    config_path: Path | None,
    assignments: tuple[str, ...],
    ready_file: Path | None,
    insecure: bool,
    node_number: int | None,
    **flags: str | None,
) -> None:
    """Run one node, or one node per core, until SIGTERM.

    In order of precedence, settings come from flags, environment variables of the form RAFTCACHE_SECTION__KEY, the
    settings file, and the defaults. `raftcache config sample` explains every setting.

    Once the node is listening, it prints its addresses to standard output as one line of JSON. After you have started
    the initial nodes, create the cluster with `raftcache init`.

    \b
    raftcache serve --data-dir ./n1 --name n1
    raftcache serve --config /etc/raftcache/raftcache.toml --processes auto
    raftcache serve --data-dir ./n2 --name n2 --listen-client 127.0.0.1:7410 \\
        --listen-peer 127.0.0.1:7411 --listen-admin 127.0.0.1:7412
    RAFTCACHE_LIMITS__VALUE_BYTES_MAX=2MiB raftcache serve --set log.level=debug
    """
    _prepare_process()
    from raftcache.config.load import load, parse_assignment
    from raftcache.errors import IdentityMismatch, RaftCacheError, UnsupportedVersion

    given: dict[str, object] = {FLAGS[name]: value for name, value in flags.items() if value is not None}
    if insecure:
        given["tls.insecure"] = True
    if ready_file is not None:
        # A file from an earlier run would announce the node too early.
        ready_file.unlink(missing_ok=True)
    given |= dict(map(parse_assignment, assignments))
    config = load(path=config_path, environ=os.environ, flags=given)
    check_certificates(config)

    _speed_up_imports()
    from raftcache.server.system.process_count import require_all_members

    if node_number is None:  # Otherwise the supervisor has checked, for all nodes of the host.
        check_auth(config)
    if node_number is not None:
        run = partial(_run_supervised, config, node_number)
    elif config.node.processes == "1":
        require_all_members(config.node.data_dir, 1)
        run = partial(_run_alone, config, ready_file)
    else:
        run = partial(_supervise, _plan_host(config), ready_file)
    try:
        run()
    except RaftCacheError as error:
        # A restart does not help if the data directory is a stale copy, or belongs to another cluster or release.
        code = ExitCode.USAGE if isinstance(error, IdentityMismatch | UnsupportedVersion) else ExitCode.FAILURE
        raise CliError(error.message, code=code) from error
    finally:
        if ready_file is not None:
            # A script that starts the node again looks for the file before the new process can remove it.
            with contextlib.suppress(OSError):
                ready_file.unlink()


def _run_alone(config: "Config", ready_file: Path | None) -> None:
    """Runs the host's only node in this process until it stops."""
    from raftcache.server.process import NodeProcess, main_loop

    gc.enable()
    main_loop(NodeProcess(config, on_ready=lambda addresses: _announce_ready(addresses, ready_file)))


def _run_supervised(host: "Config", number: int) -> None:
    """Runs node `number` of a host as a child of its supervisor. `host` holds the settings of the whole host."""
    from raftcache.config.processes import HostedNode
    from raftcache.server.process import NodeProcess, main_loop
    from raftcache.server.supervisor import follow_supervisor

    def on_ready(addresses: "ListenAddresses") -> None:
        follow_supervisor(process.stop)

    gc.enable()
    hosted = HostedNode(host, number)
    process = NodeProcess(hosted.config(), hosted=hosted, on_ready=on_ready)
    main_loop(process)


def _plan_host(config: "Config") -> "Config":
    """Returns the settings with the number of node processes chosen from this machine's cores and memory."""
    from raftcache.clock import SystemClock
    from raftcache.server.system.memory import MemoryMonitor
    from raftcache.server.system.process_count import plan_host, usable_cores

    memory = MemoryMonitor(config.limits.memory_bytes_max, SystemClock())
    return plan_host(config, cores=usable_cores(), memory_bytes=memory.limit_bytes)


def _supervise(host: "Config", ready_file: Path | None) -> None:
    """Keeps one child process running for each node of the host. Raises: `CliError` if nodes have failed."""
    import asyncio

    from raftcache.server.start_checks import check_data_formats
    from raftcache.server.supervisor import Supervisor

    check_data_formats(host.node.data_dir)
    gc.enable()
    # -P: the working directory must not decide which code runs.
    command = [sys.executable, "-P", "-m", "raftcache.cli", "serve", "--node-number"]
    if not asyncio.run(Supervisor(host, command, lambda addresses: _announce_ready(addresses, ready_file)).run()):
        raise CliError("nodes on this host have failed; see the log above for the cause")


def _prepare_process() -> None:
    """Ignores stray signals, makes sure that descriptors 0 to 2 are open, and enables stack dumps on crashes."""
    # Operators send these signals to reload files or reopen a log, and by default each ends the process. The node
    # installs its SIGHUP handler later.
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])  # The supervisor has held it back until now.
    # If a standard stream is closed (`2>&-`), a log segment could get its descriptor, and messages would be written
    # into it.
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is this one
    # A damaged page of a mapped file ends the process by a signal. Standard error gets the stack until the
    # node has opened its data directory (`CrashReport`).
    faulthandler.enable(_open_crash_output())


def _open_crash_output() -> int:
    """Returns a non-blocking descriptor of standard error, so that a full pipe cannot keep a crashed node alive."""
    try:
        return os.open("/dev/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    except OSError:
        return 2  # a socket, as systemd gives, cannot be opened again


def _speed_up_imports() -> None:
    """Blocks the import of `rich` and disables the garbage collector, to start faster. Importing the server's 600
    modules takes two thirds of a second, which is half of a restart.
    """
    # structlog imports rich, where that is installed, for tracebacks in colour, which a node never prints: 50 ms.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type] # that is how an import is refused
    # Nothing that is imported becomes garbage. The node collects, and freezes, once when it has recovered.
    gc.disable()


def _announce_ready(addresses: "ListenAddresses", ready_file: Path | None) -> None:
    """Writes the node's addresses as a line of JSON to `ready_file` and, unless that blocks, to standard output."""
    document: dict[str, Any] = {
        "schema": "raftcache.ready/v1",
        "event": "ready",
        **{name: format_address(address) for name, address in addresses.items()},
        "pid": os.getpid(),
    }
    line = json.dumps(document)
    if ready_file is not None:
        temporary = ready_file.with_name(f"{ready_file.name}.new")
        temporary.write_text(f"{line}\n")
        temporary.replace(ready_file)
    # Nobody may be reading, and the pipe be full or closed; the node serves all the same.
    with contextlib.suppress(OSError):
        if select.select([], [1], [], 0)[1]:
            click.echo(line)
