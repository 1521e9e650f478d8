"""Formats the findings at the top of `raftcache status`: what is wrong, since when, and what to do."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.terminal import blue, red, wrap, yellow
from raftcache.clock import SystemClock
from raftcache.toolkit.output import Document, as_document, format_age, format_timestamp, join_names, plural

ENTRIES_PER_CODE_MAX = 5


def findings_text(cluster: admin_pb2.GetClusterResponse) -> list[str]:
    """Returns up to three paragraphs: the cluster's problems, its planned maintenance, and its notices of what needs
    attention soon.
    """
    paragraphs, names = [], {each.node: each.name for each in cluster.nodes}
    for heading, kind in ((red("problems:"), "problem"), (blue("planned:"), "planned"), (yellow("soon:"), "notice")):
        alike: dict[tuple[int, str], list[admin_pb2.Finding]] = {}
        for finding in cluster.findings:
            if kind == ("planned" if finding.planned else finding.severity):
                alike.setdefault(_group_key(finding, names), []).append(finding)
        if alike:
            paragraphs.append("\n".join([heading, *_format_groups(alike.values(), names)]))
    return paragraphs


def _group_key(finding: admin_pb2.Finding, names: dict[int, str]) -> tuple[int, str]:
    """Returns what the findings of one entry have in common. They may differ in their shard, because a full disk
    affects every shard on it. Notices may instead differ in their node and sizes, because disks fill up together.
    """
    node = f"node {names.get(finding.node)} ({finding.node})"
    if finding.severity == "notice" and node in finding.text:
        return 0, re.sub(r"[\d,]+ MiB", "", finding.text.replace(node, ""))
    return finding.node, re.sub(r"^(replica \d+ of )?shard \d+", "", finding.text)


def _format_groups(groups: Iterable[list[admin_pb2.Finding]], names: dict[int, str]) -> Iterator[str]:
    """Yields the text of a few groups of each `code`, so that a frequent problem does not hide a rare one."""
    counts = Counter[str]()
    for group in groups:
        counts[group[0].code] += 1
        if counts[group[0].code] <= ENTRIES_PER_CODE_MAX:
            yield _format_group(group, names)
    if more := sum(max(0, count - ENTRIES_PER_CODE_MAX) for count in counts.values()):
        yield wrap(f"{more:,} more of the same kinds: see `raftcache status -o json`", prefix="  ")


def _format_group(alike: list[admin_pb2.Finding], names: dict[int, str]) -> str:
    """Formats a group of findings as one entry, with the earliest start time."""
    first, *more = alike
    nodes = sorted(names[each.node] for each in more if each.node != first.node)
    others = f"likewise {join_names(nodes)}" if nodes else f"and {plural(len(more), 'more shard')}"
    lines = [wrap(first.text + (f" ({others})" if more else ""), prefix="  ")]
    if since_ms := min((each.since_ms for each in alike if each.since_ms), default=0):
        lines.append(f"    since: {format_timestamp(since_ms)} ({format_age(SystemClock().wall_ms() - since_ms)} ago)")
    if first.advice:
        lines.append(wrap(first.advice, prefix="    to do: "))
    return "\n".join(lines)


def finding_document(finding: admin_pb2.Finding) -> Document:
    """Returns a problem or notice of the cluster's status as a JSON document."""
    since = format_timestamp(finding.since_ms) if finding.since_ms else None
    return as_document(finding, nullable=("code", "advice", "node"), omit=("since_ms",), since=since)
