"""Computes and applies a patch: the difference between two versions of the cluster metadata, as one line of text.

    {"next_replica":[],"nodes":[17],"shards":[]} <tab> {"format":3,"next_replica":3004,"shards":[...],...}

The first part names the fields that changed, each with the keys that were removed from it. The second part is a
metadata document that holds only what is new: the changed entries of a dict field, and the value of any other field. So
a new field of `ClusterMetadata` needs no code here. The table of users, which may be large, is patched in the same
way, field by field.

Applying a patch keeps the objects that it does not change, which makes the next comparison cheap.
"""

import json
from dataclasses import fields, replace
from typing import Any, TypeVar

from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import ClusterMetadata

Document = TypeVar("Document", ClusterMetadata, AuthTable)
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
    lost, part = _difference(old, new, ClusterMetadata(new.cluster, 0, feature_level=new.feature_level))
    return json.dumps(lost, separators=(",", ":")).encode() + b"\t" + part.encode()


def _difference(old: Document, new: Document, empty: Document) -> tuple[dict[str, Any], Document]:
    """Returns the two parts of the patch from `old` to `new`. The second is built on the blank document `empty`."""
    lost: dict[str, Any] = {}
    written: dict[str, Any] = {}
    for name in (each.name for each in fields(new) if each.name != "epoch"):
        before, after = getattr(old, name), getattr(new, name)
        if isinstance(after, dict):
            if keys := changed_keys(before, after):
                lost[name] = [key for key in keys if key not in after]
                written[name] = {key: after[key] for key in keys if key in after}
        elif before is after or before == after:
            continue
        elif isinstance(after, AuthTable):
            lost[name], written[name] = _difference(before, after, AuthTable())
        else:
            lost[name], written[name] = [], after
    return lost, replace(empty, **written)


def apply_patch(old: ClusterMetadata, patch: bytes, epoch: int) -> ClusterMetadata:
    """Returns `old` with `patch` applied and its epoch set to `epoch`. The patch must have been made from `old`.

    Raises: `UnsupportedVersion` if a newer release wrote the patch; `ValueError` if it is malformed or belongs to
    another cluster.
    """
    head, _, document = patch.partition(b"\t")
    part = ClusterMetadata.decode(document, epoch)
    if part.cluster != old.cluster:
        raise ValueError(f"a patch of the metadata of cluster {part.cluster}")
    return replace(_patched(old, json.loads(head), part), epoch=epoch)


def _patched(old: Document, lost: dict[str, Any], part: Document) -> Document:
    """Returns `old` with a patch applied, whose two parts `lost` and `part` come from `_difference`."""
    values: dict[str, Any] = {}
    for name, keys in lost.items():
        if not hasattr(part, name):
            continue  # A later release has added the field. Decoding a whole document ignores it too.
        written = getattr(part, name)
        if isinstance(written, dict):
            values[name] = _merge(getattr(old, name), written, keys)
        elif isinstance(written, AuthTable):
            values[name] = _patched(getattr(old, name), keys, written)
        else:
            values[name] = written
    return replace(old, **values)


def _merge(old: dict[Any, Any], written: dict[Any, Any], lost: list[Any]) -> dict[Any, Any]:
    """Returns `old` with `written` set and the keys `lost` removed, sorted by key as in decoded metadata."""
    merged = old | written
    if len(merged) > len(old):
        merged = {key: merged[key] for key in sorted(merged)}
    for key in lost:
        del merged[key]
    return merged
