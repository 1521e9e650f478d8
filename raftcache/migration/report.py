"""What a migration tells its user: the progress, what was left out, and the exit code."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import RaftCacheError
from raftcache.migration.keys.namespace_commands import Command, RunCommands
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import to_cli_error
from raftcache.toolkit.output import note, plural, printable

LOSSES_SHOWN = 20
"""How many losses are printed for each cause, so that a frequent cause does not hide the others."""
PROGRESS_EVERY_NS = 2 * NS_PER_SECOND


class MigrationReport:
    """Counts the keys of one run by outcome. A key that the source returns twice counts twice."""

    def __init__(self, *, shows_progress: bool = True) -> None:
        self.keys = self.elements = self.libraries = 0
        """How many keys and elements of collections were read, and how many libraries were copied."""
        self.expired = self.other_types = self.refused = 0
        self.losses = 0
        """The number of keys and libraries that were left out or copied in part, also by a run that this one resumes."""
        self.position: Callable[[], str] = str
        """Returns the end of a progress note, which says how far the source has been read."""
        self._losses_by_cause = Counter[str]()
        self._hints: dict[str, None] = {}
        """What the user can do about the losses, without repetitions."""
        self._code: ExitCode | None = None
        self._shows_progress = shows_progress
        self._clock = SystemClock()
        self._shown_ns = self._clock.monotonic_ns()

    def count(self, content: bytes | CollectionPart, *, is_expired: bool = False) -> None:
        """Counts a string or a part that was read, and shows the progress."""
        if isinstance(content, bytes) or not content.more:
            self.keys += 1
            self.expired += is_expired
        if isinstance(content, CollectionPart):
            self.elements += len(content.elements)
            if content.changed and not is_expired:
                name = f"the {content.type} {printable(content.key[:80])}"
                self.lose("changed", f"{name} changed while it was read; stop the writers, and copy it again")
        self.maybe_show_progress()

    def maybe_show_progress(self) -> None:
        if self._shows_progress and (now_ns := self._clock.monotonic_ns()) - self._shown_ns >= PROGRESS_EVERY_NS:
            self._shown_ns = now_ns
            note(f"read {plural(self.keys, 'key')} and {plural(self.elements, 'element')}{self.position()}")

    def with_progress(self, run: RunCommands) -> RunCommands:
        """Returns `run`, changed so that it shows the progress while a large key is written."""

        def run_and_show(commands: list[Command]) -> list[Any]:
            self.maybe_show_progress()
            return run(commands)

        return run_and_show

    def refuse(self, key: bytes, reason: object) -> None:
        """Counts a key that cannot be read or written."""
        self.refused += 1
        hint = to_cli_error(reason).hint if isinstance(reason, RaftCacheError) else ""
        self.lose("refused", f"rejected the key {printable(key[:80])}: {reason}", hint)

    def reject(self, error: CliError) -> None:
        """Counts a line of a file that cannot be imported. The first such `error` decides the exit code."""
        self._code = self._code or error.code
        self.lose("refused", error.message, error.hint)

    def leave_out(self, key: bytes, type_name: str) -> None:
        """Counts a key of a type that raftcache lacks."""
        self.other_types += 1
        self.lose(type_name, f"left out the key {printable(key[:80])}: its type is {type_name}")

    def lose_changing(self, key: bytes) -> None:
        """Counts a key that had another type whenever it was read."""
        text = f"left out the key {printable(key[:80])}: its type keeps changing; stop the writers, and copy it again"
        self.lose("changed", text)

    def lose(self, cause: str, text: str, hint: str = "") -> None:
        """Counts something that was left out or copied in part, and prints `text` for the first few of each `cause`.
        `hint` says what to do about it, and is printed at the end.
        """
        self.losses += 1
        self._losses_by_cause[cause] += 1
        if self._losses_by_cause[cause] <= LOSSES_SHOWN:
            note(text)
            self._hints[hint] = None

    def summary(self, keys: int) -> str:
        """Returns a phrase with the number of `keys` that were written, and that of the libraries."""
        noun = "function library" if self.libraries == 1 else "function libraries"
        return plural(keys, "key") + (f" and {self.libraries:,} {noun}" if self.libraries else "")

    def raise_if_lost(self) -> None:
        """Raises `CliError` if anything was left out or copied in part."""
        if self.losses:
            raise CliError(
                f"{plural(self.losses, 'item')} could not be copied completely",
                code=self._code or ExitCode.FAILURE,
                hint="\n".join(["everything else was copied", *filter(None, self._hints)]),
            )
