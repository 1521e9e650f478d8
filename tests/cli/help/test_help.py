"""`raftcache help`, and the rule that messages point to it instead of to files of the repository."""

import ast
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcache.cli.help.topics import find_topics
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.command_tree import ALL
from tests.framework.cli.shell import Run

TOP = Path(__file__).parents[3]
REPOSITORY_FILE = re.compile(
    r"(?<![\w/])(docs|deploy|examples|benchmarks|scripts|tests|proto|requirements|jepsen-style)/|\w\.md\b|`make |in a clone"
)
TOPIC = re.compile(r"raftcache help ([a-z][\w/-]*)")


def messages(source: str) -> Iterator[str]:
    """Yields the string literals of a module that are not docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value


@pytest.mark.slow
def test_messages_name_topics_that_exist_and_no_file_of_the_repository(run: Run) -> None:
    """This covers errors, findings and log lines, the help of every command, the sample settings and the console."""
    package = TOP / "raftcache"
    texts = [command.help or "" for command in ALL.values()] + run("config", "sample").stdout.splitlines()
    for path in set(package.rglob("*.py")) - {package / "cli/help/topics.py"}:
        if REPOSITORY_FILE.search(source := path.read_text()) or TOPIC.search(source):
            texts += messages(source)
    for path in (*package.rglob("*.js"), *package.rglob("*.html")):
        texts += [line for line in path.read_text().splitlines() if not line.lstrip().startswith(("//", "/*", "*"))]
    assert [] == [text for text in texts if REPOSITORY_FILE.search(text)]
    named = {topic for text in texts for topic in TOPIC.findall(text)}
    assert {"disk-full", "changelog"} < named
    assert set() == named - {*find_topics(), "topics", *(path[0] for path in ALL)}


@pytest.mark.parametrize("text", ['f"{x}: see deploy/raftcache.toml"', '"read README.md"', '"run `make native`"'])
def test_a_message_that_names_a_file_is_noticed(text: str) -> None:
    """The canary of the test above."""
    assert any(map(REPOSITORY_FILE.search, messages(f"raise Error({text})")))


@pytest.mark.parametrize("words", [(), ("put",), ("shard", "replicas", "move")])
def test_help_for_a_command_is_its_own_help(words: tuple[str, ...], run: Run) -> None:
    """It also works after the options that `raftcache shell` passes to every command."""
    assert run(*words, "--help").stdout == run("--endpoints", "a:1", "-o", "json", "help", *words).stdout


def test_a_page_has_commands_for_links_and_whole_code_blocks(run: Run) -> None:
    """A pipe gets plain text, whose commands can be copied."""
    text = run("help", "troubleshooting").stdout
    assert "\nraftcache node join 10.1.0.2:7401 --endpoints 10.1.0.1:7400\nraftcache node join" in text
    assert "(raftcache help limits)" in " ".join(text.split())
    assert not re.search(r"\.md|\x1b|…", text)


def test_a_command_does_not_hide_the_page_of_its_name(run: Run) -> None:
    """Advice that names the topic `backup` must lead to the page."""
    text = run("help", "backup").stdout
    assert ("Commands:" in text, "Scheduled backups" in text) == (True, True)


def test_an_unknown_topic_is_named_with_the_near_one(run: Run) -> None:
    """A typo is a usage error with a suggestion."""
    result = run("help", "diskfull")
    assert (ExitCode.USAGE, True) == (result.exit_code, "Did you mean disk-full?" in result.stderr)


def test_no_two_pages_share_a_topic() -> None:
    """Every page but the index has a topic, and so has the changelog."""
    assert len(list(TOP.glob("docs/**/*.md"))) == len(find_topics())


def test_the_image_is_built_with_the_pages() -> None:
    """A wheel that is built without the folder would lack the pages, and no error would say so."""
    assert "\nCOPY docs " in (TOP / "deploy/Dockerfile").read_text()


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_wheel_shows_the_pages_without_the_repository(tmp_path: Path, run: Run) -> None:
    """An unpacked wheel lists the same topics with the same titles."""
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=TOP, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(tmp_path)
    listed = subprocess.check_output([sys.executable, "-m", "raftcache.cli", "help", "topics"], cwd=tmp_path, text=True)
    assert run("help", "topics").stdout == listed
