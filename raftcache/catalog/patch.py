"""The difference between two directories, as one line of text: a *patch*.

    {"next_replica":[],"nodes":[17],"shards":[]} <tab> {"format":3,"next_replica":3004,"shards":[...],...}

First come the fields that changed, each with the keys that it lost. Then comes a directory that holds only what is new: of a
field that is a dict the changed entries, of another field its value. So a new field of `ClusterMetadata` needs no code here.

What a patch leaves alone stays the same object, which makes the next comparison cheap.
"""

import json
from dataclasses import fields, replace
from typing import Any, Final, TypeVar

from raftcache.catalog.metadata import ClusterMetadata

_FIELDS: Final = [each.name for each in fields(ClusterMetadata) if each.name != "epoch"]

K = TypeVar("K")
V = TypeVar("V")


def changed_keys(old: dict[K, V], new: dict[K, V]) -> list[K]:
    """The keys that came, went, or have another value."""
    if old is new:
        return []
    written = [key for key, value in new.items() if old.get(key) is not value and old.get(key) != value]
    return written + [key for key in old if key not in new]


def patch_between(old: ClusterMetadata, new: ClusterMetadata) -> bytes:
    """What makes `new` of `old`."""
    lost: dict[str, list[Any]] = {}
    written: dict[str, Any] = {}
    for name in _FIELDS:
        before, after = getattr(old, name), getattr(new, name)
        if isinstance(after, dict):
            if keys := changed_keys(before, after):
                lost[name] = [key for key in keys if key not in after]
                written[name] = {key: after[key] for key in keys if key in after}
        elif before is not after and before != after:
            lost[name], written[name] = [], after
    part = replace(ClusterMetadata(new.cluster, 0, feature_level=new.feature_level), **written)
    return json.dumps(lost, separators=(",", ":")).encode() + b"\t" + part.encode()


def apply_patch(old: ClusterMetadata, patch: bytes, epoch: int) -> ClusterMetadata:
    """`old` must be the directory that the patch was made from.

    Raises: as `ClusterMetadata.decode`; `ValueError` for a patch of another cluster.
    """
    head, _, document = patch.partition(b"\t")
    part = ClusterMetadata.decode(document, epoch)
    if part.cluster != old.cluster:
        raise ValueError(f"a patch of the directory of cluster {part.cluster}")
    values: dict[str, Any] = {"epoch": epoch}
    for name, lost in json.loads(head).items():
        written = getattr(part, name)
        values[name] = _merge(getattr(old, name), written, lost) if isinstance(written, dict) else written
    return replace(old, **values)


def _merge(old: dict[Any, Any], written: dict[Any, Any], lost: list[Any]) -> dict[Any, Any]:
    """In the order of the keys, like a decoded one."""
    merged = old | written
    if len(merged) > len(old):
        merged = {key: merged[key] for key in sorted(merged)}
    for key in lost:
        del merged[key]
    return merged
