"""Runs the comparisons of Redis with the cluster, and prints the result."""

import json
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

import click
from click.core import ParameterSource

from raftcache.admin.v1 import auth_pb2
from raftcache.errors import RaftCacheError
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.preflight import commands, sentinel, settings, users
from raftcache.migration.preflight.findings import NotChecked, SetupFinding
from raftcache.migration.preflight.sides import ClusterSide, RedisSide
from raftcache.migration.remote import RemoteRedis
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import Document, note, plural, show
from raftcache.toolkit.target import TARGET_PARAMETERS


def show_check(source: RemoteRedis, target: Target, output: str, *, follow: bool) -> None:
    """Prints the check as the result of `--dry-run`. Raises: `CliError` if a side cannot be used at all."""
    with translate_errors(writes=False):
        result = _compare(RedisSide(source), target, follow=follow)
    show(output, "import-check", result.document(), result.text())


def note_check(source: RemoteRedis, target: Target, *, follow: bool) -> None:
    """Prints the check to standard error, before an import. Raises: `CliError` if Redis cannot be used at all."""
    redis = RedisSide(source)
    try:
        note(_compare(redis, target, follow=follow).text())
    except (CliError, RaftCacheError) as error:
        note(f"not checked: the setup of Redis and raftcache ({error.message})")


@dataclass(slots=True)
class _Result:
    connection: dict[str, list[str]]
    """The options that make a command reach the same cluster as the import."""
    findings: list[tuple[str, SetupFinding]] = field(default_factory=list)
    """Each finding with its topic."""
    not_checked: dict[str, str] = field(default_factory=dict)
    """The reason for each topic that could not be compared."""

    def text(self) -> str:
        count = plural(len(self.findings), "difference") if self.findings else "no differences"
        lines = [f"compared the setup of Redis and raftcache: found {count}"]
        for topic, finding in self.findings:
            lines.append(f"- {topic}: {finding.text}")
            lines += [f"  note: {each}" for each in finding.caveats]
            lines += [f"    {each}" for each in self._command_lines(finding)]
            if finding.node_settings:
                lines.append("  add this to the configuration of the nodes, and restart them:")
                lines += [f"    {name} = {json.dumps(value)}" for name, value in finding.node_settings.items()]
        topics = dict[str, list[str]]()
        for topic, reason in self.not_checked.items():
            topics.setdefault(reason, []).append(topic)
        if topics:
            lines.append("not checked: " + "; ".join(f"{', '.join(each)} ({why})" for why, each in topics.items()))
        return "\n".join(lines)

    def document(self) -> Document:
        findings = [
            {
                "topic": topic,
                "text": finding.text,
                "notes": finding.caveats,
                "commands": self._command_lines(finding),
                "node_settings": [{"name": name, "value": value} for name, value in finding.node_settings.items()],
            }
            for topic, finding in self.findings
        ]
        not_checked = [{"topic": topic, "reason": reason} for topic, reason in self.not_checked.items()]
        return {"findings": findings, "not_checked": not_checked}

    def _command_lines(self, finding: SetupFinding) -> list[str]:
        lines = []
        for words in finding.commands:
            # A command that names its own user must not get the credentials of the import.
            options = [each for name, each in self.connection.items() if "--user" not in words or "sign_in" not in name]
            lines.append(shlex.join(["raftcache", *words, *chain.from_iterable(options)]))
        return lines


def _typed_connection_options() -> dict[str, list[str]]:
    """Returns the words of each connection option on the command line, by parameter. None of them can hold a secret."""
    ctx, typed = click.get_current_context(), {}
    for option in ctx.command.params:
        name = option.name or ""
        if name in TARGET_PARAMETERS - {"timeout"} and ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            value = ctx.params[name]
            typed[name] = [option.opts[0]] if value is True else [option.opts[0], str(value)]
    return typed


def _compare(redis: RedisSide, target: Target, *, follow: bool) -> _Result:
    """Compares every topic. Raises: `CliError` or `RaftCacheError` if the cluster cannot be used at all."""
    comparisons: dict[str, Callable[[RedisSide, ClusterSide], Iterator[SetupFinding]]] = {
        "commands": commands.compare_commands,
        "modules": commands.compare_modules,
        "databases": settings.compare_databases,
        "port": settings.compare_port,
        "maxmemory": partial(settings.compare_memory, follow=follow),
        "notify-keyspace-events": settings.compare_events,
        "Sentinel": sentinel.compare_sentinel,
        "users": users.compare_users,  # Last, because the other commands need a login once access control is on.
    }
    result = _Result(_typed_connection_options())
    with AdminClient(target) as admin:
        mapping = DatabaseMapping.of(target, redis.remote.database)
        cluster = ClusterSide(admin, mapping, requires_login=admin.read(auth_pb2.WhoAmIRequest()).enabled)
        for topic, compare in comparisons.items():
            try:
                for finding in compare(redis, cluster):
                    result.findings.append((topic, finding))
            except NotChecked as reason:
                result.not_checked[topic] = str(reason)
    return result
