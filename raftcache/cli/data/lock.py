"""`raftcache lock NAME -- COMMAND`: runs a program under a lock.

The lock is released only after the program has exited. If the lock is lost or this command is killed, the program and
its children are killed before another holder can get it.
"""

import os
import re
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from threading import Event

import click

from raftcache.cli.data.lock_supervisor import (
    DETACH,
    FORWARDED_SIGNALS,
    POLL_SECONDS,
    SIGNAL_EXIT_BASE,
    TERMINAL_SIGNALS,
    supervised,
)
from raftcache.client.flows.leases import Lock
from raftcache.client.model.credentials import SECRET_VARIABLES
from raftcache.client.model.errors import LockHeld, LockLost
from raftcache.client.model.results import Holder
from raftcache.client.sync_client import Client
from raftcache.toolkit.connect import require_cluster
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, TextCommand, duration_option, keys_options
from raftcache.toolkit.output import bytes_document, output_option, printable, show
from raftcache.toolkit.signals import signal_handlers

KILL_GRACE_RATIO = 0.05
"""The time between SIGTERM and SIGKILL after the lock is lost, as a fraction of its TTL. It is half of what remains of
the TTL at that moment.
"""
REPORT_BYTES_MAX = 1024


@click.command(cls=TextCommand)
@click.argument("name")
@click.argument("command", metavar="[-- COMMAND...]", nargs=-1)
@duration_option("--ttl", default="15s", help="How long the lock remains held after its holder crashes.")
@duration_option("--wait", help="Give up after this long. Default: wait indefinitely.")
@click.option("--no-wait", is_flag=True, help="Fail immediately if the lock is held.")
@click.option("--pass-credentials", is_flag=True, help="Leave the password or token in the program's environment.")
@keys_options
@output_option
def lock(
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    no_wait: bool,
    pass_credentials: bool,
    target: Target,
    output: str,
) -> None:
    """Run a program under a lock, or show who holds the lock.

    The program receives the fencing token in RAFTCACHE_LOCK_TOKEN, and the argument for `put --guard` in
    RAFTCACHE_GUARD. It does not inherit RAFTCACHE_PASSWORD or RAFTCACHE_TOKEN unless you use --pass-credentials. If the
    lock is lost or this command is killed, the program and its children are sent SIGTERM and then SIGKILL.

    After a lost lock, they have 5% of the TTL to exit. If a signal ends the program, its children have 10 s. With
    --namespace, the program receives RAFTCACHE_NAMESPACE.

    The command exits with the program's exit code, with 6 if another client holds the lock, or with 7 if the lock was
    lost.

    \b
    raftcache lock backup -- ./backup.sh
    raftcache lock backup --no-wait -- ./backup.sh
    raftcache lock backup                             exit code 3 if it is free
    """
    require_cluster(target)
    environ = dict(os.environ) if pass_credentials else _without_credentials(os.environ)
    if target.namespace:
        # A guard names a lock in the namespace of its write.
        environ["RAFTCACHE_NAMESPACE"] = target.namespace
    # Not `open_client`: that one serves one thread only.
    with (
        translate_errors(writes=False),
        Client(**target.client_arguments(), routing="gateway") as client,
        # A waiter that is stopped leaves the queue.
        signal_handlers((signal.SIGTERM, signal.SIGHUP), lambda number, _: sys.exit(SIGNAL_EXIT_BASE + number)),
    ):
        if not command:
            _print_holder(name, client.lock_holder(name), output)
            return
        try:
            with client.lock(
                name, ttl=ttl, wait=0 if no_wait else wait, value=f"{socket.gethostname()}:{os.getpid()}"
            ) as held:
                code = _run_program(command, environ, name, held, ttl)
        except LockHeld as error:
            hint = _describe_holder(error.holder) if error.holder else ""
            raise CliError(f"another client holds the lock {name}", code=ExitCode.PRECONDITION, hint=hint) from error
        except LockLost as error:
            raise CliError(
                f"the lock {name} was lost; {command[0]} may not have finished", code=ExitCode.UNKNOWN
            ) from error
    click.get_current_context().exit(code)


def _print_holder(name: str, holder: Holder | None, output: str) -> None:
    """Prints who holds the lock `name`, as text or JSON. Raises: `CliError` (exit code 3) if nobody does."""
    if holder is None:
        raise CliError(f"nobody holds the lock {name}", code=ExitCode.NOT_FOUND)
    numbers = {"token": str(holder.token), "lease": str(holder.lease)}
    document = {"value": bytes_document(holder.value), **numbers, "waiting": holder.waiting}
    show(output, "lock", document, _describe_holder(holder))


def _describe_holder(holder: Holder) -> str:
    return f"held by {printable(holder.value) or 'a client'}: token {holder.token}, lease {holder.lease}, {holder.waiting} waiting"


def _without_credentials(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of `environ` without raftcache's credentials, including those in RAFTCACHE_ENDPOINTS."""
    kept = {name: value for name, value in environ.items() if name not in (*SECRET_VARIABLES, "RAFTCACHE_USER")}
    if "RAFTCACHE_ENDPOINTS" in kept:
        kept["RAFTCACHE_ENDPOINTS"] = re.sub(r"(?s)^.*@", "raftcache://", kept["RAFTCACHE_ENDPOINTS"])
    return kept


def _run_program(command: tuple[str, ...], environ: dict[str, str], name: str, held: Lock[Event], ttl: float) -> int:
    """Runs `command`, forwards signals to it, and returns its exit code. Raises: `LockLost`, after killing it."""
    lock_variables = {"RAFTCACHE_LOCK_TOKEN": str(held.token), "RAFTCACHE_GUARD": f"{name}:{held.token}"}
    # In a process group of its own, signals reach its children too. But it could not read a terminal there.
    own_group = not os.isatty(0)
    received: list[int] = []
    with (
        signal_handlers(FORWARDED_SIGNALS, lambda number, _: received.append(number)),
        # Ctrl-Z would stop the lock's renewals but not a program in another process group.
        signal_handlers([signal.SIGTSTP] if own_group else [], lambda *_: None),
        supervised(
            command, environ | lock_variables, own_group=own_group, grace_seconds=KILL_GRACE_RATIO * ttl
        ) as supervisor,
    ):
        supervisor.settimeout(POLL_SECONDS)
        report = None
        with suppress(ConnectionError):
            while report is None:
                held.ensure()
                while received:
                    if (number := received.pop(0)) not in TERMINAL_SIGNALS or own_group:
                        supervisor.sendall(bytes([number]))
                with suppress(TimeoutError):
                    report = supervisor.recv(REPORT_BYTES_MAX).decode()
            held.ensure()
            supervisor.sendall(DETACH)
    if not report:
        raise CliError(f"the supervisor of {command[0]} was killed; it may not have finished", code=ExitCode.UNKNOWN)
    if not report.isdecimal():
        raise CliError(f"{command[0]} cannot be run: {report}", code=ExitCode.USAGE)
    return int(report)
