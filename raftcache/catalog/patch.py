"""Computes and applies a patch: the difference between two versions of the cluster metadata, as one line of text.

    {"next_replica":[],"nodes":[17],"shards":[]} <tab> {"format":3,"next_replica":3004,"shards":[...],...}

The first part names the fields that changed, each with the keys that were removed from it. The second part is a
metadata document that holds only what is new: the changed entries of a dict field, and the value of any other field. So
a new field of `ClusterMetadata` needs no code here.

Applying a patch keeps the objects that it does not change, which makes the next comparison cheap.
"""

import json
from dataclasses import fields, replace
from typing import Any, Final, TypeVar

from raftcache.catalog.metadata import ClusterMetadata

_FIELDS: Final = [each.name for each in fields(ClusterMetadata) if each.name != "epoch"]

K = TypeVar("K")
V = TypeVar("V")


def changed_keys(old: dict[K, V], new: dict[K, V]) -> list[K]:
    """Returns the keys that were added, removed or given another value between the two dicts."""
    if old is new:
        return []
    written = [key for key, value in new.items() if old.get(key) is not value and old.get(key) != value]
    return written + [key for key in old if key not in new]


def patch_between(old: ClusterMetadata, new: ClusterMetadata) -> bytes:
    """Returns the encoded patch that `apply_patch` needs to turn the cluster metadata `old` into `new`."""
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
    """Applies a patch from `patch_between` to the cluster metadata that it was made from. The result has the version
    `epoch`.

    Raises: `UnsupportedVersion` if a newer release wrote the patch; `ValueError` if it is malformed or belongs to
    another cluster.
    """
    head, _, document = patch.partition(b"\t")
    part = ClusterMetadata.decode(document, epoch)
    if part.cluster != old.cluster:
        raise ValueError(f"a patch of the metadata of cluster {part.cluster}")
    values: dict[str, Any] = {"epoch": epoch}
    for name, lost in json.loads(head).items():
        written = getattr(part, name)
        values[name] = _merge(getattr(old, name), written, lost) if isinstance(written, dict) else written
    return replace(old, **values)


def _merge(old: dict[Any, Any], written: dict[Any, Any], lost: list[Any]) -> dict[Any, Any]:
    """Applies a patch to one dict of the cluster metadata: returns `old` with the entries of `written` set and the keys
    in `lost` removed. The result is sorted by key, as in decoded metadata.
    """
    merged = old | written
    if len(merged) > len(old):
        merged = {key: merged[key] for key in sorted(merged)}
    for key in lost:
        del merged[key]
    return merged
