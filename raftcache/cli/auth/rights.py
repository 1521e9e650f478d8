"""The options with which `raftcache auth role` names rights, and the tables and JSON in which commands show them."""

import functools
from collections.abc import Callable
from typing import Any

import click

from raftcache.admin.v1 import auth_pb2
from raftcache.cli.terminal import table
from raftcache.toolkit.options import base64_bytes
from raftcache.toolkit.output import Document, as_document, bytes_document, printable


def _key_prefix(text: str) -> bytes:
    """Returns a key prefix from the command line as bytes.

    Raises: `BadParameter` if it ends in `*` like a pattern, or is empty. An unset shell variable must not grant a right
    on all keys.
    """
    if not text:
        raise click.BadParameter("the prefix is empty")
    if text.endswith("*"):
        raise click.BadParameter("a prefix is not a pattern: omit the *")
    return text.encode()


def _channel_prefix(text: str) -> bytes:
    """Parses the prefix of channel names, or `*` for all channels. Raises: `BadParameter`."""
    return b"" if text == "*" else _key_prefix(text)


def _repeated(*names: str, **settings: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(*names, multiple=True, **settings)


def rights_options(function: Callable[..., None]) -> Callable[..., None]:
    """Adds the options that name rights to a command, which gets them together as its parameter `rights`."""

    @click.option("--read", is_flag=True, help="Read, scan and watch keys.")
    @click.option("--write", is_flag=True, help="Set and delete keys. Does not include reading or flushing.")
    @click.option("--flush", is_flag=True, help="Run FLUSHDB, SWAPDB and `del --all`. Also requires --write.")
    @click.option("--admin", is_flag=True, help="All of the above, and create, change and drop the namespace.")
    @_repeated("--namespace", "namespaces", metavar="NAME", help="In this namespace; 'NAME*' and '*' are wildcards.")
    @_repeated("--db", type=click.IntRange(0, 15), metavar="N", help="In this Redis database (the namespace redis-N).")
    @_repeated("--prefix", type=_key_prefix, metavar="TEXT", help="Only for keys with this prefix.")
    @_repeated("--prefix-b64", type=base64_bytes, metavar="BASE64", help="Like --prefix, for a binary prefix.")
    @_repeated(
        "--subscribe",
        type=_channel_prefix,
        metavar="PREFIX",
        help="Subscribe to channels with this prefix; '*' means all.",
    )
    @_repeated("--publish", type=_channel_prefix, metavar="PREFIX", help="Publish to channels with this prefix.")
    @_repeated("--channels", type=_channel_prefix, metavar="PREFIX", help="Same as --subscribe and --publish together.")
    @click.option("--scripts", is_flag=True, help="Run Lua scripts, limited to the user's keys and channels.")
    @click.option("--cache", is_flag=True, help="Cache readable keys in a gRPC client. This can delay writes to them.")
    @_repeated(
        "--privilege",
        type=click.Choice(["monitor", "operate", "backup"]),
        help="View the cluster's status (monitor), change the cluster (operate), or back up all data (backup).",
    )
    @functools.wraps(function)
    def run(**options: Any) -> None:
        flags = [name for name in ("scripts", "cache") if options.pop(name)]
        rights = auth_pb2.Rights(privileges=[*flags, *options.pop("privilege")])
        _add_key_grants(
            rights,
            accesses=[access for access in ("read", "write", "flush", "admin") if options.pop(access)],
            namespaces=[*options.pop("namespaces"), *(f"redis-{number}" for number in options.pop("db"))],
            prefixes=[*options.pop("prefix"), *options.pop("prefix_b64")],
        )
        both = options.pop("channels")
        for access, option in (("read", "subscribe"), ("write", "publish")):
            for prefix in (*both, *options.pop(option)):
                rights.channels.add(access=access, prefix=prefix)
        function(rights=rights, **options)

    return run


def _add_key_grants(
    rights: auth_pb2.Rights, *, accesses: list[str], namespaces: list[str], prefixes: list[bytes]
) -> None:
    """Adds a grant to `rights` for each combination of access, namespace and prefix. Without prefixes they cover all
    keys. Raises: `UsageError` if the options are incomplete.
    """
    if (namespaces or prefixes) and not accesses:
        raise click.UsageError("specify the type of access to these keys: --read, --write, --flush or --admin")
    if accesses and not namespaces:
        raise click.UsageError(
            "specify a namespace, such as --namespace default for gRPC clients or --db 0 for Redis clients"
        )
    if b"" in prefixes:
        raise click.UsageError("the prefix is empty")
    for namespace in namespaces:
        for prefix in prefixes or [b""]:
            for access in accesses:
                rights.keys.add(access=access, namespace=namespace, prefix=prefix)


def rights_rows(rights: auth_pb2.Rights) -> list[tuple[str, str, str]]:
    """Returns rights as rows of access, scope and prefix. Grants that differ only in their access share a row."""
    allowed: dict[tuple[str, str], list[str]] = {}
    for grant in rights.keys:
        allowed.setdefault((f"namespace {grant.namespace}", _prefix_cell(grant.prefix)), []).append(grant.access)
    for channels in rights.channels:
        verb = "subscribe" if channels.access == "read" else "publish"
        allowed.setdefault(("channels", _prefix_cell(channels.prefix)), []).append(verb)
    if rights.privileges:
        allowed["cluster", ""] = list(rights.privileges)
    return [(",".join(verbs), where, prefix) for (where, prefix), verbs in allowed.items()]


def _prefix_cell(prefix: bytes) -> str:
    """Formats the prefix of a grant for a table."""
    return printable(prefix) if prefix else "(all)"


def rights_text(rights: auth_pb2.Rights) -> str:
    rows = rights_rows(rights)
    return table(("MAY", "IN", "PREFIX"), rows) if rows else "no permissions"


def rights_document(rights: auth_pb2.Rights) -> Document:
    return as_document(
        rights,
        keys=[as_document(grant, prefix=bytes_document(grant.prefix)) for grant in rights.keys],
        channels=[as_document(grant, prefix=bytes_document(grant.prefix)) for grant in rights.channels],
    )
