"""What the documents say exists, exists: links, paths, names in the code, commands and their options, settings, metrics.

A document that names what is no longer there misleads exactly those who need it. So every `code span` of the form of a name is
looked up, and what has another form is left alone. Files are parsed, not imported, but for the command line, whose
commands are asked for their options.
"""

import ast
import builtins
import re
import shlex
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import click
import pytest

import raftcache
from docs.generate import pages
from docs.website.sources import collect_sources
from raftcache.catalog.settings import SETTINGS
from raftcache.cli.suggestions import SYNONYMS
from raftcache.config.settings import Config
from raftcache.errors import RaftCacheError
from raftcache.node.admin.findings import NOTICES, PROBLEMS
from raftcache.telemetry.names import EVENTS, METRICS

TOP = Path(__file__).parents[2]
SKIPPED = (".venv", "node_modules", ".git", ".hypothesis", ".pytest_cache", "build")
"""What begins so is not the project's: a folder of environments may hold the documents of others."""
DOCUMENTS = sorted(
    path for path in TOP.rglob("*.md") if not any(part.startswith(SKIPPED) for part in path.relative_to(TOP).parts)
)
GENERATED = pages()
"""What `make docs` would write now."""
CHANGELOGS = [TOP / "CHANGELOG.md", *TOP.glob("changelog/*.md")]
CHECKED_NAMES = [
    TOP / "ARCHITECTURE.md",
    TOP / "README.md",
    *sorted(path for path in (TOP / "docs").glob("**/*.md") if path not in GENERATED),
]
"""The documents in which every name is looked up."""
FOLDERS_OF_NAMES = ("raftcache/**", "tests/simulation/**", "tests/framework/fakes", "examples")
"""The folders whose definitions the documents may name."""
ELSEWHERE = frozenset(
    {"LimitNOFILE", "http_proxy", "main.go", "ca.crt", "ca.key", "dist/", "quarantine/", "boots.json", "addresses.json"}
    | {"task_acks_late", "visibility_timeout", "broker_transport_options", "result_backend_always_retry"}
    | {"RedisStreamBroker", "RedisStreamSentinelBroker", "min_idle_time", "claim_min_idle_time"}
    | {"visit.rb", "grpc.per_rpc_retry_buffer_size", "crash.log", "loading_loaded_perc", "loading_eta_seconds"}
    | {"Any", "Decimal", "Depends", "SecretStr", "StrEnum", "TYPE_CHECKING", "ZoneInfo"}
    | {"DialerRetries", "MaxRetries", "ClusterStateReloadInterval", "NODE_EXTRA_CA_CERTS"}
    | {"etcd.json", "shop.old", "DATA_DIR", "THE_JOB", "THE_ID"}
)
"""Names of other software, placeholders, and the names of things that an example creates."""

FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SPAN = re.compile(r"(?<!`)`([^`\n]+)`(?!`)")
LINK = re.compile(r"\]\(([^)\s]+)\)")
"""What stands behind the text, which may be a picture with a link of its own."""
MENTION = re.compile(r"\b(?:docs|benchmarks|jepsen-style)/[\w/.-]+\.md\b")
VARIABLE = re.compile(r"\b[A-Z_]+=(?:\"[^\"]*\"|[^\s\"]+)\s+")


def ids(path: Path) -> str:
    return path.relative_to(TOP).as_posix()


def prose(path: Path) -> str:
    """A document without its code blocks."""
    return FENCE.sub("", path.read_text())


def spans(path: Path) -> list[str]:
    return SPAN.findall(prose(path))


def blocks(path: Path, *languages: str) -> list[str]:
    return [code for language, code in FENCE.findall(path.read_text()) if language in languages]


# --- Links ----------------------------------------------------------------------------------------------------------


def anchors(path: Path) -> set[str]:
    """The anchors that GitHub makes of headings."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", path.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_every_link_leads_somewhere(path: Path) -> None:
    """Links within the repository: the file is there, and so is the heading."""
    broken = []
    for link in LINK.findall(prose(path)):
        if re.match(r"[a-z]+:", link):
            continue
        file, _, anchor = link.partition("#")
        target = (path.parent / file).resolve() if file else path
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            broken.append(link)
    assert [] == broken


def test_index_of_the_documents_is_complete() -> None:
    """Whoever adds a document adds its line, to the index of all documents or to that of its folder."""
    docs = TOP / "docs"
    index = {
        (page.parent / link).resolve() for page in docs.rglob("README.md") for link in LINK.findall(page.read_text())
    }
    assert set() == {path for path in docs.rglob("*.md") if path != docs / "README.md"} - index


def test_every_document_is_in_the_sidebar_once() -> None:
    """A row in the table of an index is all that a new page needs."""
    entries = re.findall(r" </(docs/(?!section-)\S+\.md)>$", "".join(collect_sources(TOP).pages.values()), re.MULTILINE)
    assert sorted(str(path.relative_to(TOP)) for path in TOP.glob("docs/**/*.md")) == sorted(entries)


def test_repeating_a_documented_command_does_not_erase_a_secret() -> None:
    """The shell empties the file before the command can refuse to create the same secret again."""
    saves_secret = re.compile(r"(--generate-password|token create|keygen)\b.* > ")
    pages = [path.read_text().splitlines() for path in TOP.glob("docs/**/*.md")]
    lines = [line for page in pages if "umask 077; set -o noclobber" not in page for line in page]
    assert {True} == {"noclobber" in line for line in lines if saves_secret.search(line)}


def test_every_document_that_code_mentions_is_there() -> None:
    """Comments in code, clients and deployment files send people to documents."""
    listed = subprocess.check_output(["git", "grep", "-IlF", "--untracked", ".md", ":!*.md"], cwd=TOP, text=True)
    sources = [TOP / name for name in listed.splitlines()]
    missing = {
        f"{path.relative_to(TOP)}: {mention}"
        for path in sources
        for mention in MENTION.findall(path.read_text())
        if not (TOP / mention).exists()
    }
    assert set() == missing


@pytest.mark.parametrize("path", GENERATED, ids=ids)
def test_generated_pages_are_up_to_date(path: Path) -> None:
    """Docstrings, comments in .proto files, metrics, events and published figures: `make docs` writes their pages."""
    assert GENERATED[path] == path.read_text(), "run `make docs` and commit what it writes"


# --- Names in the code ------------------------------------------------------------------------------------------------


@cache
def code() -> tuple[dict[str, set[str]], dict[str, set[str]], frozenset[str]]:
    """Of the package and the simulator: class -> its members, module -> its names, and all names together."""
    classes: dict[str, set[str]] = {}
    bases: dict[str, list[str]] = {}
    modules: dict[str, set[str]] = {}
    for path in (path for folder in FOLDERS_OF_NAMES for path in TOP.glob(f"{folder}/*.py")):
        tree = ast.parse(path.read_text())
        modules.setdefault(path.stem, set()).update(_defined(tree.body))
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                modules[path.stem] |= {each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg)}
            if isinstance(node, ast.ClassDef):
                members = classes.setdefault(node.name, set())
                members |= _defined(node.body) | _assigned_to_self(node)
                bases.setdefault(node.name, []).extend(ast.unparse(base) for base in node.bases)
    for name, parents in bases.items():
        for parent in parents:
            classes[name] |= classes.get(parent, set())
    every = set(classes).union(*classes.values(), *modules.values())
    return classes, modules, frozenset(every)


def _defined(body: list[ast.stmt]) -> set[str]:
    found: set[str] = set()
    for node in body:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                found.add(name)
            case ast.AnnAssign(target=ast.Name(id=name)):
                found.add(name)
            case ast.Assign(targets=targets):
                found |= {target.id for target in targets if isinstance(target, ast.Name)}
    return found


def _assigned_to_self(node: ast.ClassDef) -> set[str]:
    return {
        inner.attr
        for inner in ast.walk(node)
        if isinstance(inner, ast.Attribute) and isinstance(inner.value, ast.Name) and inner.value.id == "self"
    }


@cache
def defined_tests() -> set[str]:
    """Returns the names of all test functions."""
    sources = [*TOP.glob("tests/**/*.py"), *TOP.glob("jepsen-style/tests/**/*.py")]
    return {
        name for path in sources for name in re.findall(r"^ *(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE)
    }


def go_names() -> set[str]:
    """Returns the exported functions, methods, types, fields and constants of the Go client."""
    source = "".join(path.read_text() for path in TOP.glob("clients/go/*.go"))
    return set(re.findall(r"^(?:func (?:\(.*?\) )?|type |\t)([A-Z]\w*)", source, re.MULTILINE))


def is_setting(name: str) -> bool:
    """`section.key` of the configuration."""
    section, _, key = name.partition(".")
    return hasattr(getattr(Config(), section, None), key)


def unknown(span: str) -> bool:
    """Whether a code span has the form of a name of ours and is none."""
    if span in ELSEWHERE or span in SETTINGS or span in defined_tests():
        return False
    classes, modules, every = code()
    if re.fullmatch(r"[\w.-]+(/[\w.-]+)*/|[\w.-]+(/[\w.-]+)*\.(py|md|toml|json|mjs|proto|yaml|service|sh)", span):
        # A package may be named as the layers name it; a plain file name may lie anywhere.
        return not any((top / span).exists() for top in (TOP, TOP / "raftcache")) and (
            "/" in span or not any(path.name == span for path in TOP.glob("*/**/*") if ".venv" not in path.parts)
        )
    if re.fullmatch(r"_?[A-Z]\w*[a-z]\w*(\.\w+)+", span):
        owner, *members = span.split(".")
        return owner not in classes or members[0] not in classes[owner]
    if re.fullmatch(r"_?[A-Z][a-z]+\w*", span) and span != "Protocol" and not hasattr(builtins, span):
        return span not in every
    if re.fullmatch(r"raftcache_[a-z_]+", span):
        return span not in modules["testing"] and not any(metric.name == span for metric in METRICS)
    if re.fullmatch(r"[a-z_]+\.[a-z]\w+", span):
        module, _, name = span.partition(".")
        return not is_setting(span) and name not in modules.get(module, ()) and not hasattr(raftcache, name)
    if re.fullmatch(r"[A-Z]+(_[A-Z]+)+", span):
        reasons = {error.reason for error in _errors(RaftCacheError)}
        return span not in reasons and span not in every and not span.startswith("RAFTCACHE_")
    if re.fullmatch(r"[a-z]+(_[a-z]+)+", span):
        return span not in every and span not in EVENTS and span not in PROBLEMS | NOTICES
    return False


def _errors(root: type[RaftCacheError]) -> Iterator[type[RaftCacheError]]:
    yield root
    for child in root.__subclasses__():
        yield from _errors(child)


def test_every_test_that_a_document_names_exists() -> None:
    """A renamed test leaves no stale name behind in a document."""
    documents = [*TOP.glob("docs/**/*.md"), *TOP.glob("tests/**/README.md"), TOP / "jepsen-style" / "README.md"]
    named = {name for path in documents for span in spans(path) for name in re.findall(r"(?:^|::)(test_\w+)$", span)}
    assert named, "the pattern no longer finds the names"
    assert set() == named - defined_tests()


def test_layers_are_those_that_are_enforced() -> None:
    """The picture of the layers has the words of the contract, in its order."""
    layers = re.search(r"^layers = \[(.*?)^\]", (TOP / "pyproject.toml").read_text(), re.MULTILINE | re.DOTALL)
    assert layers is not None
    enforced = [re.findall(r"\w+", line) for line in layers[1].strip().splitlines()]
    picture = next(block for block in blocks(TOP / "ARCHITECTURE.md", "") if block.startswith("cli "))
    drawn = [re.findall(r"\w+", re.split(r"\s{2,}", line)[0]) for line in picture.splitlines()]
    assert enforced == drawn


@pytest.mark.parametrize("path", CHECKED_NAMES, ids=ids)
def test_every_name_exists(path: Path) -> None:
    """Paths, classes, members, functions, settings, metrics, reasons and events that a document names."""
    known = go_names() if path.name == "other-languages.md" else set()
    assert [] == [span for span in spans(path) if span not in known and unknown(span)]


@pytest.mark.parametrize(
    "span",
    [
        "raftcache/node/motor.py",
        "Engine.explode",
        "Motor.turn",
        "recovery.guess",
        "storage.log_bytes_minimum",
        "raftcache_wal_fsync_mood",
        "NOT_A_REASON",
        "log_bytes_minimum",
    ],
)
def test_a_name_that_does_not_exist_is_noticed(span: str) -> None:
    """The canary of the test above, one for each form of a name."""
    assert unknown(span)


@pytest.mark.parametrize(
    "span",
    ["raftcache/node/engine.py", "raft/", "Engine.turn", "Raft.leader", "recovery.recover", "raft.tick_ms", "Wal"],
)
def test_a_name_that_exists_is_found(span: str) -> None:
    """One for each form of a name."""
    assert not unknown(span)


# --- Commands ---------------------------------------------------------------------------------------------------------


def commands(path: Path) -> list[list[str]]:
    """The command lines of a document, in blocks and in spans, as words; each part of a pipe is one."""
    lines = [span for span in spans(path) if re.match(r"(make|raftcache) ", span)]
    for block in blocks(path, "", "bash", "sh", "console"):
        lines += [re.sub(r"^\$ ", "", line.strip()) for line in re.sub(r"\s*\\\n\s*", " ", block).splitlines()]
    found = []
    for line in lines:
        command = VARIABLE.sub("", line).removeprefix(".venv/bin/")
        if re.match(r"(make|raftcache) \w|(make|raftcache) -", command):
            # What stands behind a wide gap or a `#` is a comment.
            words = shlex.split(re.sub(r"\s#.*$|\s{2,}.*$", "", command))
            cut = next((at for at, word in enumerate(words) if word in ("|", ">", "<", "&", "&&", ";")), len(words))
            found.append(words[:cut])
    return found


@cache
def make_targets() -> frozenset[str]:
    return frozenset(re.findall(r"^([a-z][a-z-]*):", (TOP / "Makefile").read_text(), re.MULTILINE))


def wrong(words: list[str]) -> str:
    """What is wrong with a command line; empty if nothing is."""
    if words[0] == "make":
        named = [word for word in words[1:] if "=" not in word]
        return "".join(f"no target {word} " for word in named if word not in make_targets())
    from raftcache.cli.main import main

    command: click.Command = main
    rest = words[1:]
    while rest:
        word = rest.pop(0)
        if word == "--":
            return (
                ""
                if any(isinstance(each, click.Argument) for each in command.params)
                else f"{command.name} takes no argument"
            )
        context = click.Context(command)
        if word.startswith("-") and len(word) > 1:
            name, _, value = word.partition("=")
            option = next(
                (each for each in command.get_params(context) if name in (*each.opts, *each.secondary_opts)), None
            )
            if option is None:
                return f"{command.name} has no option {name}"
            if isinstance(option, click.Option) and not option.is_flag and not option.count and not value and rest:
                rest.pop(0)
        elif isinstance(command, click.Group):
            inner = command.get_command(context, word)
            if inner is None:
                return f"{command.name} has no command {word}"
            command = inner
        elif not any(isinstance(each, click.Argument) for each in command.params):
            return f"{command.name} takes no argument ({word})"
    return ""


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_every_command_exists_with_its_options(path: Path) -> None:
    """Targets of make, and subcommands of `raftcache` down to the option. The changelog may use former names."""
    former = [f"raftcache {name} " for names in SYNONYMS.values() for name in names if path in CHANGELOGS]
    current = [words for words in commands(path) if not f"{' '.join(words)} ".startswith(tuple(former))]
    assert [] == [(" ".join(words), problem) for words in current if (problem := wrong(words))]


@pytest.mark.parametrize(
    "line",
    ["make coffee", "raftcache brew", "raftcache dev --sugar 2", "raftcache dev brew", "raftcache put k v --sugar"],
)
def test_a_command_that_does_not_exist_is_noticed(line: str) -> None:
    """The canary of the test above."""
    assert wrong(line.split())


def test_a_command_that_exists_is_found() -> None:
    """Options before and after subcommands, and what they take."""
    assert "" == wrong(["raftcache", "dev", "--nodes", "3", "--shards=8", "--detach"])
    assert "" == wrong(["raftcache", "get", "k", "-o", "json"])
    assert "" == wrong(["make", "test"])


# --- Code -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_python_in_documents_parses_and_uses_names_that_exist(path: Path) -> None:
    """What is taken from `raftcache` is exported by it; methods of the client are called by their names."""
    client = {"rc", "client"}
    for block in blocks(path, "python"):
        tree = compile(block, str(path), "exec", ast.PyCF_ONLY_AST | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module == "raftcache":
                assert [] == [alias.name for alias in node.names if not hasattr(raftcache, alias.name)]
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                if node.value.id == "raftcache":
                    assert hasattr(raftcache, node.attr), f"raftcache.{node.attr}"
                if node.value.id in client:
                    assert hasattr(raftcache.Client, node.attr), f"Client.{node.attr}"


def test_readme_is_for_somebody_who_has_a_minute() -> None:
    """It opens with the two commands that show that it works, and the next ones start a cluster."""
    (_, opening), (_, start), *_ = FENCE.findall((TOP / "README.md").read_text())
    assert ["make demo", "make test"] == [line.partition("#")[0].strip() for line in opening.splitlines()]
    assert start.startswith("make setup")
    assert "raftcache dev" in start


def test_changelog_says_how_to_find_the_release() -> None:
    """Its commit is found by the subject of its message."""
    assert "git log --grep" in (TOP / "CHANGELOG.md").read_text()


def test_changelog_links_to_the_notes_of_older_releases() -> None:
    """No index lists the files in `changelog/`, so readers can find them only through these links."""
    links = {TOP / link for link in LINK.findall(prose(TOP / "CHANGELOG.md"))}
    assert set() == set(TOP.glob("changelog/*.md")) - links


def test_changelog_replaces_former_names_with_names_that_exist() -> None:
    """Errors about unknown settings and events refer to these tables, so a second rename must update them."""
    tables = prose(TOP / "CHANGELOG.md").partition("\n## Renamed and removed settings and events\n")[2]
    cells = [row.split("|")[-2] for row in tables.splitlines() if row.startswith("| `")]
    names = {name for cell in cells for name in SPAN.findall(cell) if re.fullmatch(r"[a-z_.-]+", name)}
    assert {"tls.cert", "job_ended"} < names
    assert set() == {name for name in names if not (is_setting(name) or name in SETTINGS or name in EVENTS)}
