"""What the programs of this package share: their options, their table, their results file and their exit status."""

import argparse
import json
import signal
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Protocol

from benchmarks.measure import machine
from benchmarks.report.tables import markdown_table
from benchmarks.run import EXIT_PROBLEMS, TOP, say, scratch_directory


class Result(Protocol):
    """The result of one named measurement."""

    problems: list[str]
    """The reasons why it fails the run."""

    def row(self) -> dict[str, str]:
        """Returns the cells of its row in the table, by their headings."""
        ...


def parser_of(description: str, names: Collection[str]) -> argparse.ArgumentParser:
    """Returns a parser of the common options, for a program that has the measurements `names`."""

    def matching(word: str) -> list[str]:
        if found := [word] if word in names else [name for name in names if word in name]:
            return found
        raise argparse.ArgumentTypeError(f"no name contains {word!r}; there are {', '.join(names)}")

    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "only", nargs="*", type=matching, default=[names], help=f"names, or parts of names: {' '.join(names)}"
    )
    parser.add_argument("--tree", type=_absolute, default=TOP, help="the tree whose raftcache is measured")
    parser.add_argument("--directory", type=_absolute, default=TOP / "build", help="where the servers keep their data")
    parser.add_argument("--output", type=_absolute, help="a file for the results, as JSON")
    return parser


def _absolute(text: str) -> Path:
    return Path(text).resolve()


def run_program(options: argparse.Namespace, measure: Callable[[str, Path, argparse.Namespace], Result]) -> int:
    """Calls `measure` with each chosen name and a scratch directory, reports the results, and returns the exit status."""
    # Treat SIGTERM like Ctrl-C, so that no server is left behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results: dict[str, Result] = {}
    with scratch_directory(options.directory) as scratch:
        about = {
            "machine": machine.describe(scratch),
            "options": {name: value for name, value in vars(options).items() if isinstance(value, int | float)},
        }
        for name in dict.fromkeys(name for names in options.only for name in names):
            results[name] = result = measure(name, scratch, options)
            say(f"{name}: {'; '.join(f'{heading} {cell}' for heading, cell in result.row().items())}")
            for problem in result.problems:
                say(f"  FAILED: {problem}")
            if options.output:
                options.output.write_text(json.dumps(about | {"results": results}, default=vars, indent=1) + "\n")
    rows = [{"": name} | result.row() for name, result in results.items()]
    say("\n" + markdown_table([*rows[0]], [[*row.values()] for row in rows]))
    failed = [name for name, result in results.items() if result.problems]
    say(f"FAILED: {' '.join(failed)}" if failed else "ok")
    return EXIT_PROBLEMS if failed else 0
