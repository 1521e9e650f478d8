"""Writes the pages that are made from the code: `make docs`. A test fails while one of them is out of date.

Python reference          signatures and docstrings of what `raftcache` exports
gRPC and admin reference  comments of the .proto files
settings, sample file     their declarations in `raftcache/config/settings.py` and `raftcache/catalog/settings.py`
metrics and events        their tables in `raftcache/telemetry/names.py`
alerts and dashboard      the same tables, by `deploy/monitoring/`
figures                   one committed benchmark run (`benchmarks/report/published.py`)
"""

import ast
import dataclasses
import inspect
import re
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from types import FunctionType

TOP = Path(__file__).resolve().parents[1]
# Run as a program this directory is on the path, and not the repository with `benchmarks` and `raftcache`.
sys.path[:0] = [str(TOP)]

import raftcache  # noqa: E402
from benchmarks.report import published  # noqa: E402
from deploy.monitoring.alerts import ALERTS, rules  # noqa: E402
from deploy.monitoring.dashboard import dashboard  # noqa: E402
from raftcache.catalog.settings import PUBLIC_SETTINGS, defaults_as_text  # noqa: E402
from raftcache.config.load import public_fields  # noqa: E402
from raftcache.config.settings import setting_of  # noqa: E402
from raftcache.config.show import allowed_values, sample, toml_value  # noqa: E402
from raftcache.errors import RaftCacheError  # noqa: E402
from raftcache.telemetry.names import EVENTS, METRICS  # noqa: E402


def pages() -> dict[Path, str]:
    """What each generated file should contain."""
    return {
        TOP / "docs/reference/python-reference.md": python_reference(),
        TOP / "docs/reference/grpc-reference.md": proto_reference(
            "gRPC reference",
            "This page describes the calls and messages of the gRPC API that applications use. To generate and configure a "
            "client, see [Other languages](../how-to/applications/other-languages.md).",
            {
                "raftcache/v1/kv.proto": "Calls",
                "raftcache/v1/lease.proto": "Leases and locks",
                "raftcache/v1/types.proto": "Shared types",
                "raftcache/v1/watch.proto": "Watching",
                "raftcache/v1/cache.proto": "Caching in the client",
                "raftcache/v1/shard_map.proto": "Shard map",
            },
        ),
        TOP / "docs/reference/admin-reference.md": proto_reference(
            "Admin API reference",
            "This page describes the gRPC API for administering a cluster. The `raftcache` command uses this API, and you "
            "can call it from your own tools to automate the same tasks.",
            {"raftcache/admin/v1/admin.proto": "Calls", "raftcache/admin/v1/auth.proto": "Access control"},
        ),
        TOP / "docs/reference/metrics-and-events.md": metrics_and_events(),
        TOP / "docs/reference/settings-reference.md": settings_reference(),
        TOP / "deploy/raftcache.toml": sample(),
        TOP / "docs/reference/alerts.md": alerts(),
        TOP / "deploy/monitoring/alerts.yaml": rules(),
        TOP / "deploy/helm/raftcache/files/alerts.yaml": rules(),
        TOP / "deploy/monitoring/dashboard.json": dashboard(),
        **published.pages(),
    }


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A table in Markdown; a cell is one line, in which a bar does not end it."""
    cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *cells]) + "\n"


# --- Python -----------------------------------------------------------------------------------------------------------


def python_reference() -> str:
    """Clients, then what they take, return and raise."""
    exported = [getattr(raftcache, name) for name in vars(raftcache)["__all__"]]
    classes = [each for each in exported if isinstance(each, type)]
    records = [each for each in classes if dataclasses.is_dataclass(each) and each is not raftcache.Condition]
    errors = [each for each in classes if issubclass(each, RaftCacheError)]
    alike = (raftcache.AsyncClient, raftcache.Pipeline, raftcache.AsyncPipeline, raftcache.Watch, raftcache.AsyncWatch)
    modules = {"ops": raftcache.ops, "when": raftcache.when}
    parts = [
        "# Python reference\n\nThis page describes the classes, functions and errors of the `raftcache` package. For an "
        "introduction with examples, see [Get started with Python](../tutorials/python.md). Terms such as *shard*, "
        "*hash slot* and *revision* are explained in [Data model](data-model.md).\n",
        f"## Clients\n\n{_text(raftcache.Client)}\n",
        *(_function("Client", each) for each in _methods(raftcache.Client)),
        *(f"### {each.__name__}\n\n{_text(each)}\n" for each in alike),
    ]
    parts.append(
        "## Leases, locks and elections\n\nYou get the following objects from `Client.lease`, `Client.lock` and "
        "`Client.election`. For examples, see [Leases, locks and elections](../how-to/applications/locks.md).\n"
    )
    contexts = (raftcache.LeaseContext, raftcache.AsyncLeaseContext)
    held = (raftcache.Lease, raftcache.Lock, *contexts, raftcache.AsyncElection, raftcache.Election)
    parts += [f"### {each.__name__}\n\n{_text(each)}\n" for each in held]
    parts += [_function("Election", each) for each in _methods(raftcache.Election)[1:]]
    for name, module in modules.items():
        parts.append(f"## {name}\n\n{_text(module)}\n")
        parts += [_function(name, getattr(module, each)) for each in module.__all__]
    parts += ["## Caching\n", _function("raftcache", vars(raftcache)["cached"])]
    parts += [f"## codecs\n\n{_text(raftcache.codecs)}\n", _function("codecs", vars(raftcache.codecs)["signed_pickle"])]
    parts.append(
        "## Results and parameters\n\nThe client returns the following dataclasses or accepts them as arguments.\n"
    )
    parts += [f"### {each.__name__}\n\n{_text(each)}\n\n{_fields(each)}" for each in records]
    parts.append(
        "## Errors\n\nAll of the following exceptions derive from `RaftCacheError`. An error is *definite* if the request "
        "had no effect and never will. After an error that is not definite, a write may have been applied.\n"
    )
    meanings = [(f"`{each.__name__}`", "yes" if each.definite else "**no**", _text(each)) for each in errors]
    parts.append(table(("Error", "Definite", "Meaning"), meanings))
    return "\n".join(parts)


def _text(documented: object) -> str:
    return inspect.getdoc(documented) or ""


def _methods(cls: type) -> list[FunctionType]:
    """The constructor and the public methods, inherited ones first."""
    found: dict[str, FunctionType] = {}
    for base in reversed([each for each in cls.__mro__ if each.__module__.startswith("raftcache.")]):
        for name, member in vars(base).items():
            function = getattr(member, "__func__", member)  # of a class method
            if isinstance(function, FunctionType) and (name == "__init__" or not name.startswith("_")):
                found[name] = function if inspect.getdoc(function) else found.get(name, function)
    return list(found.values())


def _function(owner: str, function: FunctionType) -> str:
    name, signature = f"{owner}.{function.__name__}", _signature(function)
    if function.__name__ == "__init__":
        name, signature = owner, signature.replace("__init__", owner).replace("-> None", f"-> {owner}")
    return f"### {name}\n\n```python\n{signature}\n```\n\n{_text(function)}\n"


def _signature(function: FunctionType) -> str:
    """As it stands in the source, without `self`, and with the values of constants."""
    source = textwrap.dedent(inspect.getsource(function))
    definition = ast.parse(source).body[0]
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    lines = source.splitlines()[definition.lineno - 1 : definition.body[0].lineno - 1]
    written = re.sub(r"\b(self|cls)(,\s+|(?=\)))", "", "\n".join(lines), count=1)
    return re.sub(r"(?<== )[A-Z_]{2,}", lambda name: repr(function.__globals__[name[0]]), written) + " ..."


def _fields(cls: type) -> str:
    """A dataclass's fields with the docstrings that follow them."""
    body = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    assert isinstance(body, ast.ClassDef)
    rows = []
    for field, after in zip(body.body, [*body.body[1:], None], strict=True):
        if isinstance(field, ast.AnnAssign):
            said = after.value.value if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant) else ""
            rows.append((f"`{ast.unparse(field.target)}`", f"`{ast.unparse(field.annotation)}`", str(said)))
    return table(("Field", "Type", "Meaning"), rows)


# --- gRPC -------------------------------------------------------------------------------------------------------------

DECLARED = re.compile(r"(service|message|enum|oneof) (\w+) \{(\})?")
CALL = re.compile(r"rpc (\w+)\((stream )?(\w+)\) returns \((stream )?(\w+)\);")
FIELD = re.compile(r"((?:repeated |optional )?(?:map<.+>|\w+)) (\w+) = \d+;|(\w+) = \d+;")


COLUMNS: dict[str, tuple[str, ...]] = {
    "service": ("Call", "Request and response"),
    "message": ("Field", "Type"),
    "enum": ("Value",),
}


@dataclasses.dataclass
class Declared:
    """A service, message or enum, and what is in it: name, type and comment."""

    kind: str
    name: str
    text: str
    members: list[tuple[str, str, str]] = dataclasses.field(default_factory=list)


def proto_reference(title: str, introduction: str, files: dict[str, str]) -> str:
    """One page for some .proto files, each with a heading."""
    parsed = {heading: parse_proto((TOP / "proto" / path).read_text()) for path, heading in files.items()}
    known = {each.name for _, declared in parsed.values() for each in declared}
    sources = ", ".join(f"[{path}](../../proto/{path})" for path in files)
    glossary = "The [glossary](data-model.md#glossary) defines terms such as *shard*, *slot* and *revision*."
    parts = [f"# {title}\n\n{introduction} {glossary}\n\nThe page is generated from the comments in {sources}.\n"]
    for heading, (text, declared) in parsed.items():
        parts.append(f"## {heading}\n\n{text}\n")
        for each in declared:
            parts.append(f"### {each.name}\n\n{each.text}\n")
            if each.members:
                rows = [(f"`{name}`", *_linked(type_, known), said) for name, type_, said in each.members]
                parts.append(table((*COLUMNS[each.kind], "Description"), rows))
    return re.sub(r"\bdocs/([\w/-]+\.md)", _link_to_document, "\n".join(parts))


def _link_to_document(path: re.Match[str]) -> str:
    """Turns the path of a document in a comment into a link that shows the document's title."""
    title = (TOP / path[0]).read_text().partition("\n")[0].removeprefix("# ")
    return f"[{title}](../{path[1]})"


def parse_proto(source: str) -> tuple[str, list[Declared]]:
    """The comment at the top of a file, and everything that it declares."""
    top, _, rest = source.partition("syntax =")
    declared: list[Declared] = []
    comment: list[str] = []
    for line in map(str.strip, rest.splitlines()):
        if line.startswith("//"):
            comment.append(line[2:].removeprefix(" "))
            continue
        text = "\n".join(comment)
        if found := DECLARED.match(line):
            if found[1] != "oneof":
                declared.append(Declared(found[1], found[2], text))
        elif found := CALL.match(line):
            name, sends, request, receives, answer = found.groups(default="")
            declared[-1].members.append((name, f"{sends}{request} → {receives}{answer}", text))
        elif found := FIELD.match(line):
            declared[-1].members.append((found[2] or found[3], found[1] or "", text))
        comment = []
    return "\n".join(line.removeprefix("//").removeprefix(" ") for line in top.strip().splitlines()), declared


def _linked(type_: str, known: set[str]) -> list[str]:
    """A type as a cell, with links to messages of the page; no cell for the values of an enum, which have none."""
    linked = re.sub(r"\w+", lambda word: f"[{word[0]}](#{word[0].lower()})" if word[0] in known else word[0], type_)
    return [linked] if linked else []


# --- Settings ---------------------------------------------------------------------------------------------------------


def settings_reference() -> str:
    """Returns the page of all public settings, those of a node and those of the cluster."""
    head = ("Setting", "Default", "Description")
    parts = [
        "# Settings reference\n\nThis page lists the settings of a node and the settings of the whole cluster, with "
        "their defaults. To learn how to change them and which ones you are likely to need, see "
        "[Settings](../how-to/operations/settings.md). The [glossary](data-model.md#glossary) defines the terms "
        "that are used here.\n",
        "## Each node\n\nA node reads these settings when it starts, so you must restart the node to apply a change.\n",
    ]
    for section, items in public_fields().items():
        rows = []
        for key, item in items.items():
            setting = setting_of(item)
            per_port = (
                " You can [set it for each port](../how-to/operations/tls.md#configure-ports-individually)."
                if setting.ports
                else ""
            )
            meaning = setting.description + allowed_values(setting) + per_port
            rows.append((f"`{section}.{key}`", f"`{toml_value(setting, item.default)}`", meaning))
        parts += [f"### {section}\n", table(head, rows)]
    defaults = defaults_as_text()
    rows = [
        (
            f"`{name}`",
            f"`{defaults[name]}`",
            each.description + (f" Range: {each.allowed}." if each.unit != "switch" and name != "replicas" else ""),
        )
        for name, each in PUBLIC_SETTINGS.items()
    ]
    parts.append(
        "## The whole cluster\n\nThese settings apply to all nodes. You can change them while the cluster is running "
        "with `raftcache cluster set NAME VALUE`.\n"
    )
    return "\n".join([*parts, table(head, rows)])


# --- Metrics and events -----------------------------------------------------------------------------------------------


def metrics_and_events() -> str:
    """Both tables of `names.py`."""
    metrics = [(f"`{each.name}`", ", ".join(each.labels), each.help) for each in METRICS]
    events = [(f"`{name}`", level.name.lower(), text) for name, (level, text) in EVENTS.items()]
    return "\n".join(
        (
            "# Metrics and events\n\nThis page lists the Prometheus metrics that a node exports and the events that it "
            "logs. For advice on which ones to watch, see [Monitoring](../how-to/operations/monitoring.md). The "
            "[glossary](data-model.md#glossary) defines the terms that are used here.\n",
            "## Metrics\n\nEach node serves its metrics at `/metrics` on its admin port. Times are in seconds, and "
            "sizes are in bytes.\n",
            table(("Metric", "Labels", "Description"), metrics),
            "## Events\n\nEach log line contains one of the following names in its `event` field. The metric "
            "`raftcache_events_total` counts how often each event has occurred.\n",
            table(("Event", "Level", "Description"), events),
        )
    )


def alerts() -> str:
    """The table of alerts, each with a link to its page."""
    rows = [
        (f"[Raftcache{each.name}](../how-to/{each.page})", each.severity, f"{each.minutes} min", each.summary)
        for each in ALERTS
    ]
    head = (
        "# Alerts\n\nThis page lists the Prometheus alerts that come with raftcache. An alert fires when its condition has "
        "held for the time shown, and its name links to instructions for resolving the problem. To load the alerts into "
        "Prometheus, see [Monitoring](../how-to/operations/monitoring.md).\n\n"
    )
    return head + table(("Alert", "Severity", "Fires after", "Description"), rows)


if __name__ == "__main__":
    for path, content in pages().items():
        path.write_text(content)
        print(path.relative_to(TOP))
