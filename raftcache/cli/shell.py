"""`raftcache shell`: runs many commands in one process, typed or from a file.

Rules of this file:
- A line is what would follow `raftcache` on a command line, quoted as `shell_words` describes. The only built-in
  words are `exit` and `quit`.
- A failed command does not end the shell. Ctrl-C clears the line or interrupts the running command; Ctrl-D ends the
  shell.
- Commands do not read the shell's standard input, because the next commands come from there.
- The history holds no line with a token, or with a URL that has a password. A typed password is asked for once.
"""

import re
import shlex
import signal
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import click

from raftcache.cli.shell_words import split_words
from raftcache.formats.text import decode_lines
from raftcache.toolkit import connect
from raftcache.toolkit import target as targets
from raftcache.toolkit.dev_state import state_directory
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.options import Target, keys_options
from raftcache.toolkit.output import note, output_option

PROMPT = "raftcache> "
HISTORY_LINES_MAX = 1_000
EXIT_COMMANDS = (["exit"], ["quit"])
"""The lines, split into words, that end the shell."""
SECRET_PATTERN = re.compile(r"rct_\w+_\w|:\S*@|--(password|token)[= ]")
"""Finds a token, a URL with a password, or an attempt to give either as an option, in a line of the shell."""


@click.command()
@keys_options
@output_option
@click.pass_context
def shell(ctx: click.Context, target: Target, output: str) -> None:
    """Run many commands, with history and completion.

    Type commands without the leading `raftcache`. Tab completes commands, options and keys, and Ctrl-C clears the line.
    To leave the shell, press Ctrl-D or type `exit`.

    Put a word in quotes if it contains spaces. JSON without spaces and paths such as C:\\temp need no quotes.

    If standard input is not a terminal, the shell runs each line without a prompt, and exits with the code of the last
    command that failed.

    \b
    raftcache shell
    raftcache shell --endpoints 10.0.0.1:7400
    raftcache shell < commands.txt
    """
    del output  # wrong options end the shell before its first command
    targets.typed_passwords = {(target.endpoints, target.credentials.user): target.credentials.password}
    options = _given_options(ctx)
    connect.shell_clients = {}
    ctx.call_on_close(_close_clients)
    if sys.stdin is not None and sys.stdin.isatty():
        note("`help` lists the commands; Ctrl-D exits the shell")
        for line in _read_lines(options):
            _run_line(line, options)
        return
    script, sys.stdin = sys.stdin, None
    ctx.exit(ExitCode.OK if script is None else _run_script(script.buffer, options))


def _run_script(script: BinaryIO, options: list[str]) -> int:
    """Runs each line of `script`, and returns the exit code of the last one that failed.

    Raises: `ConfigError` if it is not UTF-8. A file has then run no command, and a pipe those before the faulty line.
    """
    if script.seekable():
        start = script.tell()
        deque(decode_lines(script, "the script"), maxlen=0)
        script.seek(start)
    # A lone CR ends a line too, or else the next command would become arguments or part of a comment.
    lines = (line for text in decode_lines(script, "the script") for line in text.rstrip("\r\n").split("\r"))
    status: int = ExitCode.OK
    for number, line in enumerate(lines, 1):
        if line.split() in EXIT_COMMANDS:
            break
        if code := _run_line(line, options):
            status = code
            note(f"raftcache: line {number} failed with exit code {code}")
        if status == ExitCode.INTERRUPTED:
            break
    return status


def _close_clients() -> None:
    """Closes the clients that the shell has reused between its commands, and forgets the typed passwords."""
    connect.close_shell_clients()
    connect.shell_clients = targets.typed_passwords = None


def _given_options(ctx: click.Context) -> list[str]:
    """Returns the options that the shell was started with, as arguments to pass to each of its commands."""
    given = []
    for parameter in ctx.command.params:
        source = ctx.get_parameter_source(parameter.name or "")
        if source is click.core.ParameterSource.COMMANDLINE:
            value = ctx.params[parameter.name or ""]
            if parameter.name == "timeout":
                value = f"{value:f}s"
            given += [parameter.opts[0]] if value is True else [parameter.opts[0], str(value)]
    return given


def _run_line(line: str, options: list[str]) -> int:
    """Runs one line as a `raftcache` command with the shell's `options`, and returns its exit code."""
    from raftcache.cli.main import main

    try:
        words = split_words(line)
    except ValueError as error:
        note(f"raftcache: {error}")
        return ExitCode.USAGE
    if words[:1] == ["raftcache"]:
        del words[0]
    if not words:
        return ExitCode.OK
    # `raftcache dev` installs its own signal handlers.
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        status: int = main([*options, *words], prog_name="raftcache")
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else ExitCode.FAILURE
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if status:
        # The cluster may be gone, and another one may have taken its addresses.
        connect.close_shell_clients()
    return status


# --- In a terminal ------------------------------------------------------------------------------------------------


def _read_lines(options: list[str]) -> Iterator[str]:
    """Yields the lines that the user types at the prompt, until `exit` or Ctrl-D."""
    history = state_directory().parent / "history"
    try:
        import readline
    except ModuleNotFoundError:  # Windows has its own, without completion
        readline = None  # type: ignore[assignment]
    else:
        _set_up_readline(history, options)
    while True:
        try:
            line = input(PROMPT)
        except KeyboardInterrupt:
            click.echo()
            continue
        except EOFError:
            click.echo()
            return
        if readline is not None:
            _save_history(history)
        if line.split() in EXIT_COMMANDS:
            return
        yield line


def _save_history(history: Path) -> None:
    """Removes the lines that hold a secret from readline's history, and writes the others to the file `history`."""
    import readline

    for position in reversed(range(readline.get_current_history_length())):
        if SECRET_PATTERN.search(readline.get_history_item(position + 1) or ""):
            readline.remove_history_item(position)
    with suppress(OSError):
        readline.write_history_file(history)


def _set_up_readline(history: Path, options: list[str]) -> None:
    """Loads the command history into readline, and installs TAB completion."""
    import readline

    with suppress(OSError):
        history.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        history.touch(mode=0o600)  # it will hold values
        readline.read_history_file(history)
    readline.set_history_length(HISTORY_LINES_MAX)
    found: list[str] = []

    def complete(text: str, number: int) -> str | None:
        if number == 0:
            found[:] = completions(readline.get_line_buffer()[: readline.get_begidx()], text, options)
        return found[number] if number < len(found) else None

    readline.set_completer(complete)
    readline.set_completer_delims(" \t\n")
    libedit = "libedit" in (readline.__doc__ or "")
    readline.parse_and_bind("bind ^I rl_complete" if libedit else "tab: complete")


def completions(before: str, text: str, options: list[str]) -> list[str]:
    """Returns the completions of `text`, the last word of a line that begins with `before`."""
    from click.shell_completion import ShellComplete

    from raftcache.cli.main import main

    try:
        words = split_words(before)
    except ValueError:  # inside of quotes
        return []
    items = ShellComplete(main, {}, "raftcache", "").get_completions([*options, *words], text)
    return [shlex.quote(item.value) + " " for item in items if item.type == "plain"]
