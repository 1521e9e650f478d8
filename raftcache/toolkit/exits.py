"""The exit codes of commands, and the error that carries one.

Rules of this file:
- An exit code says what a script can do next, not which part of the program failed. `docs/reference/command-line.md` has
  the same table, and a test keeps the two equal.
- A `CliError` has two parts: what happened, and what to do now. Both go to standard error, whatever `-o` says.
"""

from collections.abc import Sequence
from enum import IntEnum

import click


class ExitCode(IntEnum):
    """The exit codes of `raftcache`. As in shells, 128 + n means signal n."""

    OK = 0
    FAILURE = 1
    """The command failed, or its result is "no"."""
    USAGE = 2
    """The command line, a file or a value is invalid. Nothing was tried."""
    NOT_FOUND = 3
    """There is no such key, node, shard or cluster."""
    UNAVAILABLE = 4
    """No node responded in time, or there is no leader. Nothing was changed, so the command may be retried later."""
    UNHEALTHY = 5
    """The cluster responded, and something in it needs attention."""
    PRECONDITION = 6
    """A condition did not hold, or a safety check refused; nothing was changed."""
    UNKNOWN = 7
    """A write was sent and its outcome is unknown. Read the key before you retry."""
    PERMISSION = 8
    """Authentication failed, or the caller lacks permission."""
    INTERRUPTED = 130


class CliError(Exception):
    """An error that ends a command with a message, an exit code and an optional hint on what to do."""

    def __init__(self, message: str, *, code: ExitCode = ExitCode.FAILURE, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.hint = hint

    def show(self) -> None:
        lines = [f"raftcache: {self.message}", *(f"  {line}" for line in self.hint.splitlines())]
        click.echo("\n".join(lines), err=True)


class EndpointsFailed(CliError):
    """A call has failed on every endpoint. `causes` has the error of each."""

    def __init__(self, message: str, causes: Sequence[Exception], *, hint: str = "") -> None:
        super().__init__(message, code=ExitCode.UNAVAILABLE, hint=hint)
        self.causes = causes
