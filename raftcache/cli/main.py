"""The root command `raftcache`: the list of subcommands, and the behaviour that they all share.

Rules of this file:
- A subcommand's module is imported only when it runs, so that `raftcache --help` and typos load neither gRPC nor the
  server. `COMMANDS` therefore repeats each command's name and short help; a test keeps them equal.
- Arguments are UTF-8 text. Other bytes are refused here, so that they are never stored as something else. Binary values
  come from a file or a pipe, and binary keys in base64.
"""

import errno
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, cast

import click

from raftcache.cli.terminal import colour_choice
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import to_cli_error
from raftcache.cli.toolkit.options import SHARED_FLAGS, SHARED_OPTIONS
from raftcache.errors import RaftCacheError
from raftcache.version import BUILD, VERSION

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

CommandIndex = dict[str, dict[str, tuple[str, str]]]

COMMANDS: CommandIndex = {
    "Try it": {
        "dev": ("raftcache.cli.dev.commands:dev", "Start a cluster on this machine."),
    },
    "Sign in": {
        "login": ("raftcache.cli.login:login", "Sign in to a cluster, and remember it for later commands."),
        "logout": ("raftcache.cli.login:logout", "Sign out, and revoke the token that login has created."),
        "profile": ("raftcache.cli.login:profile", "List, select and delete the clusters that login has saved."),
    },
    "Data": {
        "get": ("raftcache.cli.data.keys:get", "Read keys."),
        "put": ("raftcache.cli.data.keys:put", "Write one key."),
        "del": ("raftcache.cli.data.keys:delete", "Delete keys."),
        "scan": ("raftcache.cli.data.scan:scan", "List keys and values, in key order."),
        "del-range": ("raftcache.cli.data.ranges:delete_range", "Delete the keys with a prefix, or in a range."),
        "random-key": ("raftcache.cli.data.ranges:random_key", "Show a random key."),
        "watch": ("raftcache.cli.data.watch:watch", "Show the changes of keys as they happen."),
        "cas": ("raftcache.cli.data.keys:cas", "Replace a value if it is the expected one."),
        "incr": ("raftcache.cli.data.keys:incr", "Add to a number."),
        "append": ("raftcache.cli.data.keys:append", "Add bytes to the end of a value."),
        "ttl": ("raftcache.cli.data.ttl:ttl", "Show how long a key has left to live."),
        "touch": ("raftcache.cli.data.ttl:touch", "Give a key another TTL."),
        "persist": ("raftcache.cli.data.ttl:persist", "Remove the TTL of a key."),
        "export": ("raftcache.cli.transfer.export_import:export", "Write keys as JSON lines."),
        "import": ("raftcache.cli.transfer.export_import:import_keys", "Read keys from JSON lines or Redis."),
        "shell": ("raftcache.cli.shell:shell", "Run many commands in one process, with history and completion."),
        "txn": ("raftcache.cli.data.transaction:txn", "Run a transaction: compare, then write, atomically."),
    },
    "Coordination": {
        "lease": ("raftcache.cli.data.lease:lease", "Grant, renew and revoke leases."),
        "lock": ("raftcache.cli.data.lock:lock", "Run a program under a lock."),
    },
    "Cluster": {
        "status": ("raftcache.cli.cluster.status:status", "Show the cluster and what is wrong with it."),
        "top": ("raftcache.cli.top.commands:top", "Show live rates of nodes, namespaces and shards."),
        "events": ("raftcache.cli.cluster.events:events", "Show what has happened in the cluster, and why."),
        "doctor": ("raftcache.cli.doctor.commands:doctor", "Check settings, disks, clocks, ports and certificates."),
        "support": ("raftcache.cli.doctor.support:support", "Collect what a bug report needs."),
        "init": ("raftcache.cli.cluster.init:init", "Create a cluster from fresh nodes."),
        "node": ("raftcache.cli.cluster.node:node", "List, add, drain, replace and remove nodes."),
        "jobs": ("raftcache.cli.cluster.jobs:jobs", "List, follow and cancel changes of the cluster."),
        "shard": ("raftcache.cli.cluster.shard:shard", "List and split shards, locate keys, change replicas."),
        "leader": ("raftcache.cli.cluster.leader:leader", "Transfer the leadership of shards."),
        "cluster": ("raftcache.cli.cluster.settings:cluster", "Show and change settings of the whole cluster."),
        "namespace": ("raftcache.cli.cluster.namespace:namespace", "Create, change, list and drop namespaces."),
        "backup": ("raftcache.cli.backup.commands:backup", "Save, list, verify and restore backups."),
        "upgrade": ("raftcache.cli.upgrade.commands:upgrade", "Move all nodes to another release, host by host."),
        "restart": ("raftcache.cli.upgrade.commands:restart", "Restart all nodes, host by host."),
        "bench": ("raftcache.cli.data.bench:bench", "Put load on a cluster and measure it."),
    },
    "Access control": {
        "auth": ("raftcache.cli.auth.switch:auth", "Switch access control on or off, and show its state."),
        "user": ("raftcache.cli.auth.user:user", "Add, change, list and delete users."),
        "role": ("raftcache.cli.auth.role:role", "Create, change, list and delete roles."),
        "token": ("raftcache.cli.auth.token:token", "Create, list and revoke API tokens."),
    },
    "Node": {
        "serve": ("raftcache.cli.server.serve:serve", "Run one node, or one for each core, until SIGTERM."),
        "config": ("raftcache.cli.server.config:config", "Check and show a node's settings."),
        "recover": (
            "raftcache.cli.backup.recover:recover",
            "Rescue the data of a cluster that has lost a majority for good.",
        ),
        "verify": ("raftcache.cli.server.verify:verify", "Check a data directory for damage."),
        "log": ("raftcache.cli.server.wal:log", "Read the write-ahead log in a data directory."),
        "certs": ("raftcache.cli.server.certs:certs", "Create certificates for TLS."),
    },
    "Help": {
        "help": ("raftcache.cli.help.commands:help_", "Explain a command, or show a page of the documentation."),
        "version": ("raftcache.cli.help.commands:version", "Show the release and build of this program."),
        "completion": ("raftcache.cli.help.commands:completion", "Print the completion script for bash, zsh or fish."),
    },
}
"""All subcommands, by heading of the help and by name. Each has the `module:attribute` that defines it, and its short
help.
"""

SYNONYMS: dict[str, str] = {
    **dict.fromkeys(("set", "write", "store", "setnx", "setex"), "put"),
    **dict.fromkeys(("read", "mget", "getset", "getdel", "getex", "fetch", "show"), "get"),
    **dict.fromkeys(("delete", "remove", "rm", "unset"), "del"),
    **dict.fromkeys(("list", "ls", "keys", "count", "range"), "scan"),
    **dict.fromkeys(("add", "incrby", "increment", "decr"), "incr"),
    **dict.fromkeys(("expire", "pexpire", "expireat"), "touch"),
    **dict.fromkeys(("flush", "flushdb", "flushall"), "del-range"),
    **dict.fromkeys(("subscribe", "psubscribe"), "watch"),
    **dict.fromkeys(("elect", "campaign"), "lock"),
    **dict.fromkeys(("snapshot", "save", "bgsave", "restore"), "backup"),
    **dict.fromkeys(("select", "ns"), "namespace"),
    **dict.fromkeys(("transaction", "multi"), "txn"),
    **dict.fromkeys(("health", "info", "ping"), "status"),
    **dict.fromkeys(("nodes", "member", "members", "join", "drain", "cordon", "decommission"), "node"),
    **dict.fromkeys(("acl", "whoami", "rbac"), "auth"),
    **dict.fromkeys(("users", "passwd", "password", "adduser"), "user"),
    **dict.fromkeys(("shards", "locate", "move", "split"), "shard"),
    **dict.fromkeys(("start", "run", "server"), "serve"),
    **dict.fromkeys(("stop", "kill", "ps", "logs"), "dev"),
    **dict.fromkeys(("cli", "repl", "console", "interactive"), "shell"),
    **dict.fromkeys(("stat", "stats", "monitor"), "top"),
    **dict.fromkeys(("man", "doc", "docs"), "help"),
}
"""The command to suggest for a name that other stores use. A suggestion by spelling would offer `get` to somebody who
types `set`.
"""

OUTPUT_ERRNOS = {errno.EBADF, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.ENOSPC}
"""The errno values with which a write to standard output fails. A broken pipe is left to click, which ends the command
silently.
"""


class RootGroup(click.Group):
    """The click group behind `raftcache`. It imports subcommands on demand, suggests names for typos, and turns errors
    into exit codes.
    """

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the names of all subcommands in the order of `--help`, without importing them."""
        return [name for commands in COMMANDS.values() for name in commands]

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem[str]]":
        """Returns the subcommands that begin with `incomplete`, without importing them, or else click's completions of
        options.
        """
        from click.shell_completion import CompletionItem

        abouts = {name: about for commands in COMMANDS.values() for name, (_, about) in commands.items()}
        found = [CompletionItem(name, help=about) for name, about in abouts.items() if name.startswith(incomplete)]
        return found or click.Command.shell_complete(self, ctx, incomplete)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Imports and returns the subcommand `cmd_name`, or returns None if there is no such command."""
        for commands in COMMANDS.values():
            if cmd_name in commands:
                module, _, attribute = commands[cmd_name][0].partition(":")
                command = getattr(import_module(module), attribute)
                assert isinstance(command, click.Command), cmd_name
                return command
        return None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Finds the subcommand that `args` begin with. An unknown name is a usage error that suggests a synonym or a
        similar name.
        """
        name = args[0] if args else ""
        if name and self.get_command(ctx, name) is None and not ctx.resilient_parsing:
            import difflib

            meant = SYNONYMS.get(name.lower())
            near = [meant] if meant else difflib.get_close_matches(name, self.list_commands(ctx), n=1, cutoff=0.5)
            hint = f" Did you mean {near[0]}?" if near else ""
            ctx.fail(f"No such command {name!r}.{hint}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes the subcommands into the `--help` text, grouped under headings, without importing them."""
        for heading, commands in COMMANDS.items():
            with formatter.section(heading):
                formatter.write_dl([(name, about) for name, (_, about) in commands.items()])

    def main(self, args: Sequence[str] | None = None, *rest: Any, **options: Any) -> Any:
        """Runs the command line with gRPC's own logging turned off. If standard output cannot be written, it exits with
        a message instead of a traceback.
        """
        # gRPC reads this when it is first imported. Its own log lines, one for each failed handshake, would mix with a
        # command's output and a node's JSON log.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        given = list(sys.argv[1:] if args is None else args)
        try:
            return super().main(given, *rest, **options)
        except OSError as error:
            if error.filename is not None or error.errno not in OUTPUT_ERRNOS:
                raise
            CliError(f"standard output cannot be written: {error.strerror}; what was asked for may be done").show()
            # Otherwise the interpreter would retry the failed write when it exits.
            sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - open until the end
            sys.exit(ExitCode.FAILURE)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses the command line, after refusing arguments that are not UTF-8 and moving shared options, such as
        `--endpoints`, behind the subcommand's name.
        """
        for number, argument in enumerate(args, 1):
            _require_text(ctx, number, argument)
        return super().parse_args(ctx, self._move_shared_options(ctx, args))

    def _move_shared_options(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Returns `args` with the shared options moved behind the subcommand's name, so that `--endpoints a:7400 shard
        list` works like `shard list --endpoints a:7400`.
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
        if path and path[0] in COMMANDS["Help"]:
            # A shell passes its options to every command, also to those that use no cluster.
            own = {name for parameter in (command.params if command else ()) for name in parameter.opts}
            shared = [option for option in shared if option[0].partition("=")[0] in own]
        elif command is not None and all(parameter.name != "namespace" for parameter in command.params):
            # A shell in a namespace also runs commands that have no keys.
            shared = [option for option in shared if not option[0].startswith("--namespace")]
        return [*path, *(word for option in shared for word in option), *rest] if path else rest

    def invoke(self, ctx: click.Context) -> Any:
        """Runs the subcommand, and turns its errors, a missing optional package and Ctrl-C into a message and an exit
        code.
        """
        ctx.color = colour_choice()
        try:
            return super().invoke(ctx)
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
                CliError(f"this command runs on Linux only: Python has no {error.name} here").show()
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


def _require_text(ctx: click.Context, number: int, argument: str) -> None:
    """Fails the command with a usage error if `argument`, at position `number`, is not valid UTF-8."""
    # What is not valid in the locale's encoding arrives with surrogates, which no text has.
    data = os.fsencode(argument)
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
def main() -> None:
    """A Raft-replicated, strongly consistent, sharded key-value cache.

    \b
    raftcache dev                    a cluster of three nodes on this machine
    raftcache put greeting hello     in another terminal: finds that cluster by itself
    raftcache get greeting
    raftcache status
    raftcache help topics            the pages of the documentation

    Every command has examples: raftcache COMMAND --help. Exit codes: 0 done, 1 failed, 2 wrong command line, 3 not found,
    4 unavailable, 5 unhealthy, 6 a condition did not hold, 7 outcome unknown, 8 not allowed, 130 interrupted.
    """
