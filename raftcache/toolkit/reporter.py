"""Tells the user of a command how a long task is going."""

from dataclasses import dataclass

import click

from raftcache.toolkit.options import confirm
from raftcache.toolkit.output import note
from raftcache.toolkit.progress import TransferProgress


@dataclass(slots=True, frozen=True, kw_only=True)
class Reporter:
    """Shows notes, questions and progress on standard error. A command passes it to the code that does the work."""

    yes: bool = False
    """Whether the user has agreed to every loss in advance."""

    def note(self, text: str) -> None:
        """Prints a line. Raises: `OSError` if standard error is closed."""
        note(text)

    def confirm(self, loss: str) -> None:
        """Asks the user to accept `loss`, unless it is empty.

        Raises: `CliError` if the user does not; `KeyboardInterrupt` after Ctrl-C or the end of input.
        """
        try:
            confirm(loss, yes=self.yes)
        except click.Abort:
            raise KeyboardInterrupt from None

    def progress(self, label: str, records: int, *, bytes_per_second: int = 0) -> TransferProgress:
        """Returns the progress of a new transfer of about `records` records. A rate of 0 means no limit."""
        return TransferProgress(label, records, bytes_per_second=bytes_per_second)
