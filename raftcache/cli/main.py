"""The root command `raftcache`: the list of subcommands, and the behaviour that they all share.

Rules of this file:
- A subcommand's module is imported only when it runs, so that `raftcache --help` and typos load neither gRPC nor the
  server. `COMMANDS` therefore repeats each command's name and short help; a test keeps them equal.
- `raftcache --help` fits one screen. A variant of a command is an option, and a tool for experts goes under `debug`.
- Arguments are UTF-8 text. Other bytes are refused here, so that they are never stored as something else. Binary values
  come from a file or a pipe, and binary keys in base64.
"""

import errno
import io
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, cast

import click

from raftcache.cli.suggestions import find_command, suggestion, with_option_synonym
from raftcache.cli.terminal import colour_choice
from raftcache.errors import RaftCacheError
from raftcache.toolkit.empty_values import reject_empty_values
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import to_cli_error
from raftcache.toolkit.options import SHARED_FLAGS, SHARED_OPTIONS
from raftcache.toolkit.output import output_is_unicode
from raftcache.version import BUILD, VERSION

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

COMMANDS: dict[str, dict[str, tuple[str, str]]] = {
    "Start": {
        "dev": ("dev.commands:dev", "Start a cluster on this machine."),
        "shell": ("shell:shell", "Run many commands, with history and completion."),
        "help": ("help.commands:help_", "Explain a command, or show a page of the documentation."),
    },
    "Data": {
        "get": ("data.keys:get", "Read one or more keys."),
        "put": ("data.keys:put", "Write one key."),
        "del": ("data.keys:delete", "Delete keys, by name or by range."),
        "scan": ("data.scan:scan", "List keys and values, in key order."),
        "incr": ("data.keys:incr", "Add to a number."),
        "ttl": ("data.ttl:ttl", "Show or change the time to live (TTL) of a key."),
        "watch": ("data.watch:watch", "Show changes to keys as they happen."),
        "txn": ("data.transaction:txn", "Run a transaction: compare, then write, atomically."),
        "lease": ("data.lease:lease", "Grant, renew and revoke leases."),
        "lock": ("data.lock:lock", "Run a program under a lock, or show who holds the lock."),
        "export": ("transfer:export", "Write keys as JSON lines, to an RDB file or to Redis."),
        "import": ("transfer:import_keys", "Read keys from JSON lines, an RDB file or Redis."),
    },
    "Cluster": {
        "init": ("cluster.init:init", "Create a cluster from new nodes."),
        "status": ("cluster.status:status", "Show the cluster's status and any problems."),
        "events": ("cluster.events:events", "Show what has happened in the cluster, and why."),
        "doctor": ("doctor.commands:doctor", "Check settings, disks, clocks, ports and certificates."),
        "cluster": ("cluster.settings:cluster", "Change settings, show the load, upgrade or restart."),
        "node": ("cluster.node:node", "List, add, drain, replace and remove nodes."),
        "shard": ("cluster.shard:shard", "List and split shards, and move replicas and leaders."),
        "jobs": ("cluster.jobs:jobs", "List, follow and cancel changes to the cluster."),
        "namespace": ("cluster.namespace:namespace", "Create, change, list and drop namespaces."),
        "backup": ("backup.commands:backup", "Save, list, verify and restore backups."),
        "auth": ("auth.switch:auth", "Log in, and manage users, roles and tokens."),
    },
    "Server": {
        "serve": ("server.serve:serve", "Run one node, or one node per core, until SIGTERM."),
        "config": ("server.config:config", "Check and show a node's settings."),
        "certs": ("server.certs:certs", "Create certificates for TLS."),
        "debug": ("debug:debug", "Report a bug, run a benchmark, or inspect and rescue data."),
    },
}
"""The top-level commands, as `{help heading: {name: ("module:attribute" in this package, short help)}}`."""

SUBCOMMANDS: dict[str, tuple[str, ...]] = {
    "cluster": ("top.commands:top", "upgrade.commands:upgrade", "upgrade.commands:restart"),
    "shard": ("cluster.replicas:replicas", "cluster.leader:transfer_leader"),
    "auth": ("login:login", "login:logout", "login:profile", "auth.user:user", "auth.role:role", "auth.token:token"),
    "debug": (
        "doctor.support:bundle",
        "data.bench:bench",
        "server.verify:verify",
        "server.wal:log",
        "backup.recover:recover",
        "help.commands:version",
    ),
}
"""Maps a command group to the `module:attribute` of each subcommand that is defined outside the group's module."""

OUTPUT_ERRNOS = {errno.EBADF, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.ENOSPC}
"""The errno values of a failed write to standard output. A broken pipe is left to click, which exits silently."""


class RootGroup(click.Group):
    """The root command. It imports subcommands on demand, suggests names for typos, and maps errors to exit codes."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for commands in COMMANDS.values() for name in commands]

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem[str]]":
        """Completes subcommands without importing them, or else options."""
        from click.shell_completion import CompletionItem

        abouts = {name: about for commands in COMMANDS.values() for name, (_, about) in commands.items()}
        found = [CompletionItem(name, help=about) for name, about in abouts.items() if name.startswith(incomplete)]
        return found or click.Command.shell_complete(self, ctx, incomplete)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for commands in COMMANDS.values():
            if cmd_name in commands:
                command = _import_command(commands[cmd_name][0])
                for import_path in SUBCOMMANDS.get(cmd_name, ()):
                    assert isinstance(command, click.Group), cmd_name
                    command.add_command(_import_command(import_path))
                return command
        return None

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes the `--help` text without importing a subcommand. Headings go in a left column, to save lines."""
        formatter.write_usage(ctx.command_path, "COMMAND [ARGS]... | --version | --completion bash|zsh|fish")
        formatter.write(f"\n{self.help}\n\n")
        for heading, commands in COMMANDS.items():
            for row, (name, (_, about)) in enumerate(commands.items()):
                formatter.write(f"{'' if row else heading:<9}{name:<11}{about}\n")
            formatter.write("\n")
        formatter.write("Try `raftcache dev --detach`, then `raftcache put greeting hello`.\n")
        formatter.write("Examples: `raftcache help COMMAND`. Exit codes: `raftcache help command-line`.\n")

    def main(self, args: Sequence[str] | None = None, *rest: Any, **options: Any) -> Any:
        """Runs the command line. Unwritable standard output ends it with a message instead of a traceback."""
        # gRPC reads this when it is first imported. Its own log lines, one for each failed handshake, would mix with a
        # command's output and a node's JSON log.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        if isinstance(sys.stdout, io.TextIOWrapper) and not output_is_unicode():
            sys.stdout.reconfigure(errors="replace")
        given = list(sys.argv[1:] if args is None else args)
        try:
            return super().main(given, *rest, **options)
        except OSError as error:
            if error.filename is not None or error.errno not in OUTPUT_ERRNOS:
                raise
            CliError(
                f"standard output cannot be written: {error.strerror}; the command may still have taken effect"
            ).show()
            # Otherwise the interpreter would retry the failed write when it exits.
            sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - open until the end
            sys.exit(ExitCode.FAILURE)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuses arguments that are empty or not UTF-8, and accepts shared options before the subcommand's name."""
        for number, argument in enumerate(args, 1):
            _require_text(ctx, number, argument)
        try:
            args = self._move_shared_options(ctx, args)
            if not ctx.resilient_parsing:
                reject_empty_values(ctx, args)
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            raise with_option_synonym(error) from None

    def _move_shared_options(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Returns `args` with the shared options moved behind the subcommand's name, so that `--endpoints a:7400 shard
        list` works like `shard list --endpoints a:7400`. Raises: `UsageError` for an unknown command.
        """
        path: list[str] = []
        shared: list[list[str]] = []
        rest, command = list(args), cast(click.Command | None, self)
        while rest and isinstance(command, click.Group):
            if rest[0].partition("=")[0] in SHARED_OPTIONS | SHARED_FLAGS:
                end = 1 if "=" in rest[0] or rest[0] in SHARED_FLAGS else 2
                shared, rest = [*shared, rest[:end]], rest[end:]
            elif command := command.get_command(ctx, rest[0]):
                path.append(rest.pop(0))
            elif not rest[0].startswith("-") and not ctx.resilient_parsing:
                raise _unknown_command(ctx, path, rest)
        return [*path, *_applicable_options(shared, path, command), *rest] if path else rest

    def invoke(self, ctx: click.Context) -> Any:
        """Runs the subcommand. Errors, a missing optional package and Ctrl-C become a message and an exit code."""
        ctx.color = colour_choice()
        try:
            return super().invoke(ctx)
        except click.NoSuchOption as error:
            raise with_option_synonym(error) from None
        except CliError as failure:
            failure.show()
            ctx.exit(failure.code)
        except RaftCacheError as error:
            unforeseen = to_cli_error(error)
            unforeseen.show()
            ctx.exit(unforeseen.code)
        except ModuleNotFoundError as error:
            if error.name is None or error.name.startswith("raftcache"):
                raise
            if error.name in sys.stdlib_module_names:
                CliError(f"this command runs on Linux only: Python has no {error.name} on this platform").show()
            else:
                extra = "redis" if error.name.partition(".")[0] == "redis" else "server"
                CliError(
                    f"this command needs {error.name}, which is not installed",
                    hint=f"install the same wheel or source again with the extra [{extra}]; see `raftcache help install`",
                ).show()
            ctx.exit(ExitCode.FAILURE)
        except (KeyboardInterrupt, click.Abort):
            click.echo("raftcache: interrupted", err=True)
            ctx.exit(ExitCode.INTERRUPTED)


def _applicable_options(shared: list[list[str]], path: list[str], command: click.Command | None) -> list[str]:
    """Returns the words of those `shared` options that are passed on to `command`, whose names are `path`. Some options
    that the command lacks are dropped instead of being rejected, because the user may not have typed them.
    """
    if path in (["help"], ["debug", "version"]) or (shared and _is_in_shell()):
        # A shell passes its options to every command, also to those that use no cluster.
        own = {name for parameter in (command.params if command else ()) for name in parameter.opts}
        shared = [option for option in shared if option[0].partition("=")[0] in own]
    elif command is not None and all(parameter.name != "namespace" for parameter in command.params):
        # An alias with a namespace also runs commands that have no keys.
        shared = [option for option in shared if not option[0].startswith("--namespace")]
    return [word for option in shared for word in option]


def _is_in_shell() -> bool:
    from raftcache.toolkit import connect

    return connect.shell_clients is not None


def _import_command(import_path: str) -> click.Command:
    """Imports the command at `module:attribute` of this package."""
    module, _, attribute = import_path.partition(":")
    command = getattr(import_module(f"raftcache.cli.{module}"), attribute)
    assert isinstance(command, click.Command), import_path
    _ignore_case_of_choices(command)
    return command


def _ignore_case_of_choices(command: click.Command) -> None:
    """Lets `command` and its subcommands take choices in any case, as in `-o JSON`."""
    for parameter in command.params:
        if isinstance(parameter.type, click.Choice):
            parameter.type.case_sensitive = False
    for subcommand in command.commands.values() if isinstance(command, click.Group) else ():
        _ignore_case_of_choices(subcommand)


def _unknown_command(ctx: click.Context, path: list[str], rest: list[str]) -> click.UsageError:
    message = f"No such command {rest[0]!r}. {suggestion(ctx, [*path, *rest])}"
    return click.UsageError(message.rstrip(), find_command(ctx, path))


def _print_completion(ctx: click.Context, _: click.Parameter, shell: str | None) -> None:
    if shell is None or ctx.resilient_parsing:
        return
    from click.shell_completion import get_completion_class

    completer = get_completion_class(shell)
    assert completer is not None, shell
    click.echo(completer(ctx.command, {}, "raftcache", "_RAFTCACHE_COMPLETE").source())
    ctx.exit()


def _require_text(ctx: click.Context, number: int, argument: str) -> None:
    """Fails the command with a usage error if `argument`, at position `number`, is not valid UTF-8."""
    # What is not valid in the locale's encoding arrives with surrogates, which no text has.
    data = argument.encode(errors="surrogateescape")  # A line of a shell script need not fit the locale.
    try:
        data.decode()
    except UnicodeDecodeError:
        shown = ascii(data)[1:]
        ctx.fail(
            f"argument {number} is not UTF-8 text: {shown}. "
            "Give a binary value with --file or on standard input, a binary key with --key-b64."
        )


@click.group(cls=RootGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(f"{VERSION} ({BUILD})", "--version", prog_name="raftcache")
@click.option(
    "--completion",
    type=click.Choice(["bash", "zsh", "fish"], case_sensitive=False),
    callback=_print_completion,
    expose_value=False,
    help="Print the completion script for this shell.",
)
def main() -> None:
    """A Raft-replicated, strongly consistent, sharded key-value cache."""
