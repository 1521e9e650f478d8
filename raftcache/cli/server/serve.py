"""`raftcache serve`: one node, or the supervisor of several, from the settings to a clean end on SIGTERM.

Rules of this file:
- standard output gets one line of JSON, when the node listens; the log goes to standard error;
- what is wrong with the settings ends with `USAGE`, what goes wrong later with `FAILURE`: a supervisor need not restart the
  first;
- the server is imported when it runs, and nothing else of this package with it: a restart must be quick.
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

from raftcache.cli.server.config import check_certificates
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.net.addresses import format_address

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
    "advertise_client": "listen.advertise_client",
    "advertise_peer": "listen.advertise_peer",
    "advertise_admin": "listen.advertise_admin",
    "log_level": "log.level",
    "log_format": "log.format",
}
"""The settings that have a flag of their own; all others are set with --set."""


@click.command()
@click.option("--config", "config_path", type=click.Path(path_type=Path), metavar="FILE", help="TOML file of settings.")
@click.option("--set", "assignments", multiple=True, metavar="SECTION.KEY=VALUE", help="One setting; may be repeated.")
@click.option("--data-dir", metavar="DIR", help="Data directory.")
@click.option("--name", help="Name in lists and logs.  [default: the host name]")
@click.option("--processes", metavar="N|auto", help="Nodes to run on this host; auto: one a core.  [default: 1]")
@click.option("--seat", type=int, hidden=True, help="Given by the supervisor: which of the host's nodes this is.")
@click.option("--listen-client", metavar="HOST:PORT", help="Address for clients.  [default: 127.0.0.1:7400]")
@click.option("--listen-peer", metavar="HOST:PORT", help="Address for other nodes.  [default: 127.0.0.1:7401]")
@click.option(
    "--listen-admin", metavar="HOST:PORT", help="Address for metrics and probes (HTTP).  [default: 127.0.0.1:7402]"
)
@click.option("--advertise-client", metavar="HOST:PORT", help="Address that clients should use, if different.")
@click.option("--advertise-peer", metavar="HOST:PORT", help="Address that other nodes should use, if different.")
@click.option("--advertise-admin", metavar="HOST:PORT", help="Address that operators' tools should use, if different.")
@click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error.")
@click.option("--log-format", metavar="FORMAT", help="json, console or auto.")
@click.option("--insecure", is_flag=True, help="Allow other than loopback addresses without TLS.")
@click.option(
    "--ready-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Written when the node listens: its addresses, as JSON.",
)
def serve(
    config_path: Path | None,
    assignments: tuple[str, ...],
    ready_file: Path | None,
    insecure: bool,
    seat: int | None,
    **flags: str | None,
) -> None:
    """Run one node, or one for each core, until SIGTERM.

    Settings come from flags, then RAFTCACHE_SECTION__KEY in the environment, then the file, then the defaults; `raftcache
    config sample` explains them. Create a cluster from the first nodes with `raftcache init`. When the node listens, it writes one
    line of JSON with its addresses to standard output.

    \b
    raftcache serve --data-dir ./n1 --name n1
    raftcache serve --config /etc/raftcache/raftcache.toml --processes auto
    raftcache serve --data-dir ./n2 --name n2 --listen-client 127.0.0.1:7410 \\
        --listen-peer 127.0.0.1:7411 --listen-admin 127.0.0.1:7412
    RAFTCACHE_LIMITS__VALUE_BYTES_MAX=2MiB raftcache serve --set log.level=debug
    """
    _prepare_process()
    from raftcache.config.load import load, parse_assignment
    from raftcache.errors import IdentityMismatch, RaftCacheError

    given: dict[str, object] = {FLAGS[name]: value for name, value in flags.items() if value is not None}
    if insecure:
        given["tls.insecure"] = True
    if ready_file is not None:
        # One of an earlier run would be believed.
        ready_file.unlink(missing_ok=True)
    given |= dict(parse_assignment(text) for text in assignments)
    config = load(path=config_path, environ=os.environ, flags=given)
    check_certificates(config)

    _speed_up_imports()
    from raftcache.server.system.process_count import require_all_members

    if seat is not None:
        run = partial(_run_supervised, config, seat)
    elif config.node.processes == "1":
        require_all_members(config.node.data_dir, 1)
        run = partial(_run_alone, config, ready_file)
    else:
        run = partial(_supervise, _plan_host(config), ready_file)
    try:
        run()
    except RaftCacheError as error:
        # A supervisor need not try again on a directory that is a copy, or another cluster's.
        code = ExitCode.USAGE if isinstance(error, IdentityMismatch) else ExitCode.FAILURE
        raise CliError(error.message, code=code) from error


def _run_alone(config: "Config", ready_file: Path | None) -> None:
    from raftcache.server.process import NodeProcess, main_loop

    gc.enable()
    main_loop(NodeProcess(config, on_ready=lambda addresses: _announce_ready(addresses, ready_file)))


def _run_supervised(host: "Config", number: int) -> None:
    from raftcache.config.processes import HostedNode
    from raftcache.server.process import NodeProcess, main_loop
    from raftcache.server.supervisor import follow_supervisor

    def on_ready(addresses: "ListenAddresses") -> None:
        follow_supervisor(process.stop)
        _announce_ready(addresses, None)

    gc.enable()
    seat = HostedNode(host, number)
    process = NodeProcess(seat.config(), seat=seat, on_ready=on_ready)
    main_loop(process)


def _plan_host(config: "Config") -> "Config":
    from raftcache.clock import SystemClock
    from raftcache.server.system.memory import MemoryMonitor
    from raftcache.server.system.process_count import plan_host, usable_cores

    memory = MemoryMonitor(config.limits.memory_bytes_max, SystemClock())
    return plan_host(config, cores=usable_cores(), memory_bytes=memory.limit_bytes)


def _supervise(host: "Config", ready_file: Path | None) -> None:
    import asyncio

    from raftcache.server.supervisor import Supervisor

    gc.enable()
    # -P: the working directory must not decide which code runs.
    command = [sys.executable, "-P", "-m", "raftcache.cli", "serve", "--seat"]
    if not asyncio.run(Supervisor(host, command, lambda addresses: _announce_ready(addresses, ready_file)).run()):
        raise CliError("nodes of this host have failed; the log above says why")


def _prepare_process() -> None:
    """What a process is to be sure of before it opens files and serves for months."""
    # Operators send these to have files read again or a log reopened. By default each of them ends a process, and the node
    # has something to do for SIGHUP only when it runs.
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])  # The supervisor has held it back until now.
    # Started with a standard stream closed (`2>&-`), a segment of the log would get that number, and our words for people.
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is this one
    # A damaged page of a mapped file ends the process by a signal. Standard error then gets the stack.
    faulthandler.enable(_open_crash_output())


def _open_crash_output() -> int:
    """Standard error once more, such that writing never waits: a full pipe that nobody reads must not keep a crashed node alive."""
    try:
        return os.open("/dev/fd/2", os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK)
    except OSError:
        return 2  # a socket, as systemd gives, cannot be opened again


def _speed_up_imports() -> None:
    """Half of a quick restart is imports: some 600 modules, two thirds of a second."""
    # structlog imports rich, where that is installed, for tracebacks in colour, which a node never prints: 50 ms.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type] # that is how an import is refused
    # Nothing that is imported becomes garbage. The node collects, and freezes, once when it has recovered.
    gc.disable()


def _announce_ready(addresses: "ListenAddresses", ready_file: Path | None) -> None:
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
