"""Every `raftcache` command that a message, a comment, a document or a deployment names exists, with its options.

`test_docs.py` checks the whole command lines of the documents. Here a command may stand in the middle of any text.
"""

import ast
import re
import subprocess
from collections.abc import Container, Iterator
from itertools import pairwise
from pathlib import Path

import click
import pytest

from raftcache.catalog.settings import SETTINGS
from raftcache.cli import main
from raftcache.cli.help.topics import find_topics
from raftcache.cli.suggestions import SYNONYMS
from raftcache.config.load import section_fields, section_names
from raftcache.toolkit.options import SHARED_FLAGS, SHARED_OPTIONS
from tests.framework.cli.command_tree import ALL

TOP = Path(__file__).parents[2]
PLACES = ("README.md", "raftcache", "proto", "docs", "deploy", "examples", "benchmarks", "jepsen-style", "scripts")
QUOTED = re.compile(r"`raftcache\s([^`]+)`")
BARE = re.compile(r"""(?:^ *|[:|;&$] +|-- |["'(>]|bin/|  )raftcache (?=([a-z-][^`\n]*))""", re.MULTILINE)
"""Finds a command where a command line can begin."""
PROSE = re.compile(r"(is|has|does|and|as|with|relies|speaks|reads|syncs|checks|development)\b")
"""How sentences about the product go on after its name. Add a word if a sentence is mistaken for a command."""
END = re.compile(r"""\s[|<>&#(]|[;)"'<]|[.,:](\s|$)|\s\s| -- """)
WORD = re.compile(r"[a-z][a-z0-9_.-]*")
"""Matches a name, but no placeholder such as NAME."""


def texts(source: str) -> Iterator[str]:
    """Yields the comments and strings of Python code, and its calls of a function `raftcache` as command lines."""
    yield "\n".join(re.findall(r"# (.*)", source))
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(value=str(text)):
                yield text
            case ast.JoinedStr(values=parts):
                yield "".join(map(literal, parts))
            case ast.Call(func=ast.Name(id="raftcache"), args=words):
                yield f"`raftcache {' '.join(map(literal, words))}`"


def without_prose_subjects(markdown: str) -> str:
    """Returns a document in which no line of a paragraph begins with the product's name. Code is left as it is."""
    parts = re.split(r"(?ms)(^ *```.*?^ *```$)", markdown)
    parts[::2] = [re.sub(r"(?m)^ {0,3}raftcache ", "", prose) for prose in parts[::2]]
    return "".join(parts)


def literal(node: ast.expr) -> str:
    """Returns the text of a constant, or a placeholder for a computed value."""
    return str(node.value) if isinstance(node, ast.Constant) else "X"


def commands_in(text: str) -> list[str]:
    """Returns what follows `raftcache` in each command of `text`."""
    quoted = [re.sub(r"\s*\n\s*(#|//|\*)?\s*", " ", f"\n{line}").strip() for line in QUOTED.findall(text)]
    return [END.split(line)[0] for line in (*quoted, *BARE.findall(text)) if not PROSE.match(line)]


def exists(line: str) -> bool:
    """Returns whether the command and the long options of `line` exist, up to a placeholder for a command."""
    path: tuple[str, ...] = ()
    command: click.Command = main
    words = iter(line.split())
    for word in words:
        if re.fullmatch(r"--[a-z0-9-]+(=.*)?", word):
            name = word.partition("=")[0]
            known = {"--help", *(each for option in command.params for each in (*option.opts, *option.secondary_opts))}
            if isinstance(command, click.Group):
                known |= SHARED_OPTIONS | SHARED_FLAGS
                next(words, None)  # its value is no subcommand
            if name not in known:
                return False
        elif isinstance(command, click.Group):
            if not re.fullmatch(r"[a-z][a-z-]*", word):
                break
            path = (*path, word)
            if path not in ALL:
                return False
            command = ALL[path]
    return True


def unknown_arguments(line: str) -> list[str]:
    """Returns the settings, help topics and choices of options that `line` names although they do not exist."""
    words = line.split()
    path = max((each for each in ALL if each == tuple(words[: len(each)])), key=len, default=())
    allowed: dict[str, Container[str]] = {
        name: list(map(str, option.type.choices))
        for option in ALL.get(path, main).params
        for name in option.opts
        if isinstance(option.type, click.Choice)
    }
    if path == ("cluster", "set"):
        allowed["set"] = SETTINGS
    elif path == ("help",):
        allowed["help"] = {*find_topics(), "topics", *(each[0] for each in ALL)}
    elif words[:1] in (["serve"], ["config"]):
        allowed["--set"] = [f"{section}.{key}" for section in section_names() for key in section_fields(section)]
    pairs = pairwise(line.replace("=", " ").split())
    return [
        word for before, word in pairs if before in allowed and WORD.fullmatch(word) and word not in allowed[before]
    ]


def test_every_named_command_exists() -> None:
    """This covers hints, findings, help, the console, alerts, the Helm chart, units and compose files."""
    listed = subprocess.check_output(
        ["git", "grep", "-Il", "--untracked", "raftcache[ (]", *PLACES], cwd=TOP, text=True
    )
    found = {("suggestions", line) for line in SYNONYMS}
    for name in listed.splitlines():
        source = (TOP / name).read_text()
        if name.endswith(".md"):
            source = re.sub(r" *\\\n *", " ", without_prose_subjects(source))
        for text in texts(source) if name.endswith(".py") else [source]:
            found |= {(name, line) for line in commands_in(text)}
    assert len(found) > 1000, "the canary: commands are found"
    assert [] == sorted(each for each in found if not exists(each[1]) or unknown_arguments(each[1]))


@pytest.mark.parametrize(
    "source",
    [
        'hint = f"then run `raftcache node drain {name} " "--sugar`"',
        'hint = "if that fails: raftcache brew"',
        '"""See `raftcache node\n    brew`."""',
        '"ExecStart=/opt/bin/raftcache serve --sugar=2"',
        'raftcache("auth", "brew", name)',
        "# `raftcache --endpoints a:1 brew` does that.",
    ],
)
def test_a_named_command_that_does_not_exist_is_noticed(source: str) -> None:
    """The canary of the test above."""
    assert not all(exists(line) for text in texts(source) for line in commands_in(text))


@pytest.mark.parametrize(
    "line", ["cluster set sugar on", "help sugar", "serve --set node.sugar=2", "namespace set NAME --evict sugar"]
)
def test_an_argument_that_does_not_exist_is_noticed(line: str) -> None:
    """The canary for the arguments of a command."""
    assert unknown_arguments(line)


def test_only_code_in_a_document_is_taken_for_a_command() -> None:
    """A line of a paragraph may begin with the product's name."""
    page = "raftcache stores keys.\n\n```\nraftcache brew\n```\n\n    raftcache pour\n"
    assert ["brew", "pour"] == commands_in(without_prose_subjects(page))
