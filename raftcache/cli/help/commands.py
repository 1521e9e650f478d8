"""`raftcache help`, `raftcache version` and `raftcache completion`."""

import difflib
import platform

import click
from click.shell_completion import get_completion_class

from raftcache.cli.terminal import WIDTH, encodable, output_width
from raftcache.cli.toolkit.output import JSON, output_option, table, write_json
from raftcache.version import BUILD, VERSION


def _find_command(ctx: click.Context, words: tuple[str, ...]) -> click.Context | None:
    """Returns a context for the command that `words` name, such as `("shard", "list")`, or None if there is none."""
    found = ctx.find_root()
    for word in words:
        command = found.command.get_command(found, word) if isinstance(found.command, click.Group) else None
        if command is None:
            return None
        found = click.Context(command, parent=found, info_name=word)
    return found


def _next_words(ctx: click.Context, words: tuple[str, ...]) -> list[str]:
    """Returns the commands and topics that may follow `words` after `raftcache help`."""
    from raftcache.cli.help.topics import find_topics

    found = _find_command(ctx, words)
    commands = found.command.list_commands(found) if found and isinstance(found.command, click.Group) else []
    return commands if words else sorted({*commands, *find_topics(), "topics"})


def _complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Returns the commands and topics that begin with `incomplete`, for the shell completion of `raftcache help`."""
    return [word for word in _next_words(ctx, ctx.params.get("words") or ()) if word.startswith(incomplete)]


@click.command("help")
@click.argument("words", metavar="[COMMAND... | TOPIC]", nargs=-1, shell_complete=_complete)
@click.pass_context
def help_(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Explain a command, or show a page of the documentation.

    The pages are installed with this release, and need no network. On a terminal they open in $PAGER. If a command and
    a page have the same name, both are shown.

    \b
    raftcache help shard split
    raftcache help topics          lists the pages
    raftcache help disk-full
    """
    from raftcache.cli.help.topics import find_topics, page_text, page_title

    topics, command = find_topics(), _find_command(ctx, words)
    if words == ("topics",):
        click.echo(table(("TOPIC", "TITLE"), [(name, page_title(page)) for name, page in topics.items()]))
    elif page := topics.get("/".join(words)):
        usage = f"{command.get_help()}\n\n" if command else ""
        click.echo_via_pager(encodable(usage + page_text(page, min(output_width(), WIDTH))))
    elif command:
        click.echo(command.get_help())
    else:
        near = difflib.get_close_matches(words[-1], _next_words(ctx, words[:-1]), n=1)
        hint = f"Did you mean {near[0]}?" if near else "`raftcache help topics` lists the topics."
        ctx.fail(f"No such command or topic {' '.join(words)!r}. {hint}")


@click.command()
@output_option
def version(output: str) -> None:
    """Show the release and build of this program.

    `raftcache status` shows those of the nodes.

    \b
    raftcache version -o json | jq -r .version
    """
    if output == JSON:
        write_json("version", {"version": VERSION, "build": BUILD, "python": platform.python_version()})
    else:
        click.echo(f"raftcache, version {VERSION} ({BUILD})")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the completion script for bash, zsh or fish.

    With it, TAB completes commands, options, topics of the help, and keys. Add one of these lines to your shell's file:

    \b
    eval "$(raftcache completion bash)"     ~/.bashrc
    eval "$(raftcache completion zsh)"      ~/.zshrc, after compinit
    raftcache completion fish | source      ~/.config/fish/config.fish
    """
    completer = get_completion_class(shell)
    assert completer is not None, shell
    click.echo(completer(ctx.find_root().command, {}, "raftcache", "_RAFTCACHE_COMPLETE").source())
