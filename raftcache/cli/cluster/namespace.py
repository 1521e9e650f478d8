"""`raftcache namespace`: manages namespaces."""

import functools
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.terminal import table
from raftcache.client.model.arguments import INT64_MAX
from raftcache.config.quantities import format_duration
from raftcache.errors import NamespaceNotFound
from raftcache.model.eviction_names import REDIS_POLICIES
from raftcache.model.ids import base_name
from raftcache.toolkit import losses
from raftcache.toolkit.admin_client import AdminClient, AdminRequest, Response
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.integers import parse_uint64
from raftcache.toolkit.options import Target, confirm, parse_seconds, size, target_options, yes_option
from raftcache.toolkit.output import as_document, format_bytes, note, output_option, show
from raftcache.toolkit.reporter import Reporter

NONE = "none"
HIDDEN = "hidden"
"""What a table shows in place of a statistic that the user may not see."""
COUNTS = ("keys", "used_bytes", "hits", "misses", "evictions", "expirations")


@click.group()
def namespace() -> None:
    """Create, change, list and drop namespaces.

    A namespace is a separate set of keys with its own limits, eviction policy and default TTL. Commands that work on
    keys use the namespace given by --namespace, or otherwise the namespace `default`, which always exists.

    \b
    raftcache namespace create sessions --default-ttl 1h
    raftcache put user:7 ada --namespace sessions
    """


def _or_none(parse: Callable[[str], int]) -> Callable[[str], int]:
    """Wraps the parser of a positive limit so that it also accepts `none`. That becomes 0, which means no limit."""

    def limit(text: str) -> int:
        if text.lower() == NONE:
            return 0
        if not 0 < (number := parse(text)) <= INT64_MAX:
            raise click.BadParameter(f"{text!r} is not a positive amount; `{NONE}` removes the setting")
        return number

    return limit


class _PolicyChoice(click.Choice[str]):
    """The choice of an eviction policy, by its own name or by that in Redis."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return super().convert(REDIS_POLICIES.get(value.lower(), value), param, ctx)


def _settings_options(function: Callable[..., None]) -> Callable[..., None]:
    """Adds the options for a namespace's settings to a command, which gets them as the parameter `settings`."""

    @click.option(
        "--max-bytes",
        type=_or_none(size),
        metavar="SIZE|none",
        help="Size quota for all shards together, such as 500MB or 4GiB.",
    )
    @click.option(
        "--max-keys", type=_or_none(parse_uint64), metavar="N|none", help="Key quota for all shards together."
    )
    @click.option(
        "--evict",
        type=_PolicyChoice([NONE, "s3fifo", "lru", "ttl", "volatile-s3fifo", "volatile-lru"]),
        help="What to do when a limit is reached or a node is low on space: reject writes, or evict the keys that "
        "are not reused (recommended), were least recently used, or expire soonest. ttl and the volatile "
        "policies evict only keys with a TTL. Redis' names, such as allkeys-lru, work too.",
    )
    @click.option(
        "--default-ttl",
        type=_or_none(lambda text: round(parse_seconds(text) * 1000)),
        metavar="DURATION|none",
        help="TTL for keys that are written without one, such as 90s or 1h.",
    )
    @functools.wraps(function)
    def run(
        max_bytes: int | None, max_keys: int | None, evict: str | None, default_ttl: int | None, **options: Any
    ) -> None:
        settings = admin_pb2.NamespaceSettings(bytes_max=max_bytes, keys_max=max_keys, default_ttl_ms=default_ttl)
        if evict is not None:
            settings.eviction = admin_pb2.Eviction.Value(f"EVICTION_{evict.upper().replace('-', '_')}")
        function(settings=settings, **options)

    return run


@namespace.command()
@click.argument("name")
@click.option(
    "--pinned/--sharded",
    default=None,
    help="Keep all keys in one shard, so that a transaction can use any of them, or spread the keys over all shards.",
)
@_settings_options
@target_options
@output_option
def create(name: str, pinned: bool | None, settings: admin_pb2.NamespaceSettings, target: Target, output: str) -> None:
    """Create a namespace.

    By default, the namespace has no limits, no eviction and no default TTL, and is sharded. A Redis database (redis-0
    to redis-15) is instead pinned or sharded like any other new database. You can change the kind later with `raftcache
    namespace convert`. It is safe to repeat the command with the same options.

    \b
    raftcache namespace create sessions --max-bytes 4GiB --evict s3fifo --default-ttl 1h
    raftcache namespace create redis-1 --sharded
    """
    if (base := base_name(name)) != name:
        raise click.UsageError(f"the name {name} is reserved for restores and conversions of {base}")
    if pinned is not None:
        settings.kind = admin_pb2.NAMESPACE_KIND_PINNED if pinned else admin_pb2.NAMESPACE_KIND_SHARDED
    changed = _change(admin_pb2.CreateNamespaceRequest(name=name, settings=settings), target)
    _print_change(name, changed.description, output)


@namespace.command("set")
@click.argument("name")
@_settings_options
@yes_option
@target_options
@output_option
def set_(name: str, settings: admin_pb2.NamespaceSettings, yes: bool, target: Target, output: str) -> None:
    """Change settings of a namespace.

    Settings that you do not specify are unchanged. If you set a limit below the current usage, the namespace evicts the
    excess or rejects writes that add data, depending on its eviction policy. An eviction policy also applies when a
    node is low on space. The command asks for confirmation if stored keys could be evicted.

    \b
    raftcache namespace set sessions --max-bytes 8GiB --default-ttl none
    raftcache namespace set default --max-bytes 4GiB --evict s3fifo
    """
    if not settings.ListFields():
        raise click.UsageError("specify a setting: --max-bytes, --max-keys, --evict or --default-ttl")
    with translate_errors(writes=False):
        confirm(losses.of_settings(fetch_namespace(name, target), settings), yes=yes)
    changed = _change(admin_pb2.ChangeNamespaceRequest(name=name, settings=settings), target)
    _print_change(name, changed.description, output)


@namespace.command()
@click.argument("name")
@yes_option
@target_options
@output_option
def drop(name: str, yes: bool, target: Target, output: str) -> None:
    """Drop a namespace with all its keys.

    The command shows the number of keys and asks for confirmation. The keys disappear immediately, and their space is
    freed in the background. To delete the keys but keep the namespace, use `raftcache del --all --namespace NAME`.

    \b
    raftcache namespace drop sessions
    """
    if name in ("", "default"):
        raise click.UsageError("the default namespace cannot be dropped; `raftcache del --all` deletes its keys")
    # A script may repeat the command after the namespace is gone.
    with translate_errors(writes=False), suppress(NamespaceNotFound) if yes else nullcontext():
        confirm(losses.of_drop(fetch_namespace(name, target)), yes=yes)
    changed = _change(admin_pb2.DropNamespaceRequest(name=name), target)
    _print_change(name, changed.description, output)


@namespace.command()
@click.argument("name")
@click.option("--pinned/--sharded", default=None, help="The kind to convert the namespace to.")
@click.option(
    "--ignore-retries",
    is_flag=True,
    help="Do not wait for idempotency keys to expire. A retried write may then be applied twice.",
)
@click.option(
    "--force", is_flag=True, help="Convert even if the nodes do not appear to have enough disk space for the copy."
)
@target_options
@output_option
def convert(name: str, pinned: bool | None, ignore_retries: bool, force: bool, target: Target, output: str) -> None:
    """Make a namespace pinned or sharded.

    A pinned namespace keeps all its keys in one shard, so that a transaction can use any of them. A sharded namespace
    spreads its keys over all shards.

    First stop the clients that write to the namespace. The command copies the keys with their TTLs, verifies that none
    has changed, and waits for the idempotency keys of earlier writes to expire (up to five minutes by default). The
    copy then atomically takes over the name and settings. The original is kept as NAME.old until you drop it.

    --timeout applies to each request. If access control is enabled, you need the role admin.

    \b
    raftcache namespace convert redis-0 --sharded
    """
    from raftcache.backup.convert import convert_namespace

    if pinned is None:
        raise click.UsageError("specify --pinned or --sharded")
    with translate_errors(writes=True):
        done = convert_namespace(
            name, target, Reporter(), pinned=pinned, ignore_retries=ignore_retries, check_space=not force
        )
    _print_change(name, done, output)


@namespace.command("list")
@target_options
@output_option
def list_(target: Target, output: str) -> None:
    """List the namespaces, with settings and statistics.

    \b
    raftcache namespace list
    raftcache namespace list -o json | jq '.namespaces[] | {name, hits, misses}'
    """
    documents = _fetch_documents("", target)
    show(output, "namespaces", {"namespaces": documents}, _overview_table(documents))


@namespace.command("show")
@click.argument("name")
@target_options
@output_option
def show_(name: str, target: Target, output: str) -> None:
    """Show one namespace, and each shard's share of it.

    \b
    raftcache namespace show sessions
    """
    (document,) = _fetch_documents(name or "default", target)
    shares = table(("SHARD", "KEYS", "BYTES"), [(share["shard"], *_usage_cells(share)) for share in document["shares"]])
    show(output, "namespace", document, f"{_overview_table([document])}\n\n{shares}")


def _change(request: AdminRequest[Response], target: Target) -> Response:
    """Sends a change of a namespace to the endpoint that sees most of the cluster."""
    with translate_errors(writes=True), AdminClient(target) as admin:
        admin.choose_endpoint()
        return admin.send(request)


def _print_change(name: str, description: str, output: str) -> None:
    show(output, "namespace-change", {"name": name, "description": description}, description)


def fetch_namespace(name: str, target: Target) -> admin_pb2.Namespace:
    """Returns the settings and statistics of one namespace. Raises: `RaftCacheError`, `CliError`."""
    with AdminClient(target) as admin:
        return admin.namespaces(name or "default")[0]


def _fetch_documents(name: str, target: Target) -> list[dict[str, Any]]:
    """Returns the JSON documents of the namespace `name`, or of all if it is empty. Warns of missing statistics."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        found = admin.namespaces(name)
    if silent := sorted({shard for each in found for shard in each.silent_shards}):
        note(f"the statistics are incomplete; these shards did not report: {', '.join(map(str, silent))}")
    if any(each.statistics_hidden for each in found):
        note("statistics require permission to read all keys of a namespace, or the privilege monitor")
    return [_namespace_document(each) for each in found]


def _namespace_document(found: admin_pb2.Namespace) -> dict[str, Any]:
    """Returns a namespace as a JSON document. Its statistics are None if the user may not see them."""
    settings = as_document(
        found.settings,
        default_ttl_ms=found.settings.default_ttl_ms or None,
        kind="pinned" if found.HasField("pinned_slot") else "sharded",
        eviction=admin_pb2.Eviction.Name(found.settings.eviction).removeprefix("EVICTION_").lower().replace("_", "-"),
    )
    hidden = COUNTS if found.statistics_hidden else ()
    return as_document(found, nullable=hidden, omit=("settings", "version", "number")) | settings


def _overview_table(documents: list[dict[str, Any]]) -> str:
    """Returns the table of `raftcache namespace list`, with one line for the JSON document of each namespace."""
    rows = []
    for each in documents:
        ttl = format_duration(each["default_ttl_ms"], unit="ms") if each["default_ttl_ms"] else NONE
        counts = [HIDDEN if each[name] is None else int(each[name]) for name in COUNTS[2:]]
        rows.append((each["name"], each["kind"], *_usage_cells(each), each["eviction"], ttl, *counts))
    headings = ("NAME", "KIND", "KEYS", "BYTES", "EVICT", "DEFAULT TTL", "HITS", "MISSES", "EVICTED", "EXPIRED")
    limited = [each for each in documents if each["limited_by"]]
    notes = [f"{each['name']} evicts for lack of space: {', '.join(each['limited_by'])}" for each in limited]
    sampled = [each for each in documents if each["sampled_on"]]
    notes += [f"{each['name']} evicts by sampling on {', '.join(each['sampled_on'])}" for each in sampled]
    if sealed := [each["name"] for each in documents if each["sealed"]]:
        notes.append(
            f"sealed, and so read-only until `raftcache import` or `export --follow` ends: {', '.join(sealed)}"
        )
    return "\n".join([table(headings, rows, right=headings[6:]), *notes])


def _usage_cells(document: dict[str, Any]) -> tuple[str, str]:
    """Returns the cells for the keys and bytes of a namespace or shard, as "USED of LIMIT" where there is a limit."""

    def cell(used: str | None, limit: str | None, as_text: Callable[[int], str]) -> str:
        return (HIDDEN if used is None else as_text(int(used))) + (
            "" if limit is None else f" of {as_text(int(limit))}"
        )

    return cell(document["keys"], document["keys_max"], str), cell(
        document["used_bytes"], document["bytes_max"], format_bytes
    )
