"""Seals, which make the destination of `raftcache import --follow` or `export --follow` read-only for everybody else.

A seal is on names, so it also covers a database that is created or flushed later. The node that receives a write checks
it against its own copy of the metadata. That copy may be stale, so each change of a seal's writer *fences* the sealed
namespaces: their shards then refuse requests that were made with an older list, exactly as after a rename.
So a fence also ends their locks and watches.

The holder renews its seal every few seconds. Otherwise the catalog's leader removes it (`NamespaceSync`). A lapsed seal
cannot be renewed, so a holder that renews it after its last write knows that nobody else has written.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.catalog.namespaces import NamespaceList
from raftcache.errors import ReadOnly
from raftcache.model.ids import base_name, is_refill
from raftcache.statemachine.tables.namespaces import Eviction, Namespace

SEAL_SECONDS: Final = 30
"""How long a seal lasts without a renewal."""
LIBRARIES: Final = "the function libraries"
"""Stands for the libraries among the names of a seal. No namespace can have this name."""


@dataclass(slots=True, frozen=True)
class Seal:
    """One holder's exclusive right to write to some namespaces."""

    id: str
    """Chosen at random by the holder."""
    names: tuple[str, ...]
    generation: int = 0
    """The holder raises it to disown the writes that it has sent before, and whose outcome it does not know."""
    renewals: int = 0

    @property
    def writer(self) -> str:
        """The token with which writes pass the seal."""
        return f"{self.id}:{self.generation}"


def check_writer(seals: dict[str, Seal], name: str, writer: str) -> None:
    """Raises `ReadOnly` unless `writer` may change `name`. It is a `Seal.writer`, or "" for an ordinary client."""
    name = base_name(name) if is_refill(name) else name
    seal = next((each for each in seals.values() if name in each.names), None)
    if seal is None and writer:
        raise ReadOnly(f"this copy has no seal on {name}")
    if seal is not None and seal.writer != writer:
        raise sealed_error(name)


def check_list_change(seals: dict[str, Seal], old: NamespaceList, new: NamespaceList, writer: str) -> None:
    """Raises `ReadOnly` if the change from `old` to `new` could alter the keys of a namespace that `writer` may not
    change, or if `writer` has lost its seal. Anybody may create a plain namespace, or set a quota that evicts nothing.
    """
    if writer and new is not old and all(seal.writer != writer for seal in seals.values()):
        raise ReadOnly("this copy has lost its seal")
    for name in [name for seal in seals.values() if seal.writer != writer for name in seal.names]:
        before, after = old.by_name.get(name), new.by_name.get(name)
        if before != after and (after is None or not _keeps_keys(before or Namespace(after.number), after)):
            raise sealed_error(name)


def _keeps_keys(before: Namespace, after: Namespace) -> bool:
    rules = [(each.number, each.renamed_epoch, each.eviction, each.default_ttl_ms) for each in (before, after)]
    shrinks = after.bytes_max < before.bytes_max or after.keys_max < before.keys_max
    evicts = shrinks and after.eviction is not Eviction.NONE
    return rules[0] == rules[1] and after.suspended_epoch in (0, before.suspended_epoch) and not evicts


def sealed_error(name: str) -> ReadOnly:
    return ReadOnly(
        f"cannot change {name}, which is the destination of a running `raftcache import --follow` or `export --follow`: "
        "stop that command first"
    )
