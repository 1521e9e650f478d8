"""Reads, writes and compares baselines.

A baseline maps the name of each thing, such as a setting, to its attributes. Its file has one line per thing. Things and
attributes may be added. A recorded attribute must keep its value, unless `_MAY_CHANGE` has a rule for it.
"""

import json
import operator
from collections.abc import Callable
from pathlib import Path
from typing import Any

from packaging.version import Version

from raftcache.version import VERSION

Baseline = dict[str, dict[str, Any]]

FOLDER = Path(__file__).with_name("releases")
RELEASES = sorted(FOLDER.glob("[0-9]*"), key=lambda path: Version(path.name))
"""The folders of the recorded releases, oldest first."""
THIS_RELEASE = Version(VERSION).base_version

ACCEPTED: dict[str, str] = {
    f"raftcache.{client}.__init__: namespace=": "an empty namespace is rejected, and leaving it out works as before"
    for client in ("Client", "AsyncClient")
}
"""The things, or `thing: attribute`, that may differ from their baseline, each with the reason. Valid reasons are a break
whose upgrade step is in the changelog, a change that waits for a feature level, and a new name that no user or node sees.
"""

RETIRED_TAGS = {"an operation": {67}, "a result": {12}}
"""The tags that a recorded release has and this one lacks, by the name of their format. They must never be used again.
These are `ListKeys` and its result, which were never stored, and which nodes send only at feature level 1.
"""
ACCEPTED |= {f"{name}: <{tag}>{{}}": "it is retired" for name, tags in RETIRED_TAGS.items() for tag in tags}

_MAY_CHANGE: dict[str, Callable[[Any, Any], bool]] = {
    "accepts": lambda old, new: set(old) <= set(new),
    "bases": lambda old, new: set(old) <= set(new),
    "requires": lambda old, new: set(old) >= set(new),
    "order": lambda old, new: old == new[: len(old)],
    "lowest": operator.ge,
    "highest": operator.le,
}


def load(release: Path, name: str) -> Baseline:
    return json.loads((release / f"{name}.json").read_text())


def save(release: Path, name: str, baseline: Baseline) -> None:
    lines = [f"{json.dumps(key)}: {json.dumps(baseline[key], separators=(',', ':'))}" for key in sorted(baseline)]
    (release / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def breaks(recorded: Baseline, current: Baseline) -> list[str]:
    """Returns a sentence for each incompatible difference."""
    found = []
    for name in sorted(recorded.keys() - ACCEPTED.keys()):
        if name not in current:
            found.append(f"{name} is gone")
            continue
        for attribute, old in recorded[name].items():
            if f"{name}: {attribute}" in ACCEPTED:
                continue
            if attribute not in current[name]:
                found.append(f"{name}: {attribute} is gone")
            elif not _MAY_CHANGE.get(attribute, operator.eq)(old, new := current[name][attribute]):
                lacking = [each for each in old if each not in new] if attribute == "accepts" else None
                change = f"no longer accepts {lacking}" if lacking else f"{attribute} was {old}, and is {new}"
                found.append(f"{name}: {change}")
    return found


def unrecorded(recorded: Baseline, current: Baseline) -> list[str]:
    """Returns the names of the things that are new or have changed in any way."""
    return sorted(name for name in current if current[name] != recorded.get(name))
