"""The project's own files, for the tests that check its rules."""

import ast
import subprocess
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

TOP = Path(__file__).parents[2]
PACKAGE = TOP / "raftcache"
GENERATED = (PACKAGE / "v1", PACKAGE / "admin", PACKAGE / "client" / "methods.py")


@dataclass(frozen=True)
class Module:
    """One source file of the package, parsed once."""

    path: Path
    tree: ast.Module

    @property
    def name(self) -> str:
        """Its path from the top of the repository."""
        return self.path.relative_to(TOP).as_posix()

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All nodes of its syntax tree. Several rules read them, and walking the trees of the package takes a second."""
        return list(ast.walk(self.tree))


def tracked(*patterns: str) -> list[Path]:
    """Files that are, or are about to be, part of the repository."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z", "--", *patterns],
        cwd=TOP,
        capture_output=True,
        check=False,
    )
    if listed.returncode == 0:
        paths = [TOP / name for name in listed.stdout.decode().split("\0") if name]
    else:
        # A source archive has no git; then everything that is no environment counts.
        paths = [path for pattern in patterns for path in TOP.rglob(pattern)]
        paths = [
            path for path in paths if not any(part.startswith(".venv") or part == "node_modules" for part in path.parts)
        ]
    return sorted(path for path in paths if path.is_file())


def own_modules() -> list[Module]:
    """All of the package but generated code."""
    paths = [path for path in tracked("*.py") if path.is_relative_to(PACKAGE)]
    paths = [path for path in paths if not any(path.is_relative_to(directory) for directory in GENERATED)]
    return [Module(path, ast.parse(path.read_text(), str(path))) for path in paths]
