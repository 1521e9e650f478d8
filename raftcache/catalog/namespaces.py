"""The namespaces of a cluster, as the directory lists them.

Rules of this file:
- pure: a change returns a new list, or the same object where nothing changes, so every change may be repeated;
- a name may be used again, a number never: what is on its way to a dropped namespace cannot reach its successor.
"""

import re
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.ttl import TTL_MS_MAX, bad_ttl_error
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME, UNLIMITED, Eviction, Namespace

NAMESPACES_MAX: Final = 64
"""Every shard has a share of each, and reports on it."""
NAME_BYTES_MAX: Final = 64
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_.-]*")


@dataclass(slots=True, frozen=True)
class NamespaceChange:
    """Settings that an operator names. None leaves one as it is; 0 takes a limit or the default TTL away."""

    bytes_max: int | None = None
    keys_max: int | None = None
    eviction: Eviction | None = None
    default_ttl_ms: int | None = None

    def apply_to(self, old: Namespace) -> Namespace:
        """Raises: `InvalidRequest`."""
        new = Namespace(
            old.number,
            old.name,
            old.bytes_max if self.bytes_max is None else min(self.bytes_max or UNLIMITED, UNLIMITED),
            old.keys_max if self.keys_max is None else min(self.keys_max or UNLIMITED, UNLIMITED),
            old.eviction if self.eviction is None else self.eviction,
            old.default_ttl_ms if self.default_ttl_ms is None else self.default_ttl_ms,
        )
        if new.default_ttl_ms > TTL_MS_MAX:
            raise bad_ttl_error(new.default_ttl_ms)
        if new.eviction is not Eviction.NONE and not new.is_limited():
            raise InvalidRequest(
                f"namespace {new.name} would never evict, as it has no limit: give it one of bytes or of keys",
                metadata={"field": "eviction"},
            )
        return new


@dataclass(slots=True, frozen=True)
class NamespaceList:
    """See the module."""

    epoch: int
    """Counts its changes."""
    next_number: int
    by_name: dict[str, Namespace]
    """In the order of their numbers."""

    def named(self, name: str) -> Namespace:
        """Raises: `NamespaceNotFound`."""
        found = self.by_name.get(name)
        if found is None:
            raise NamespaceNotFound(
                f"there is no namespace {name[:NAME_BYTES_MAX]!r}; `raftcache namespace list` shows those that exist",
                metadata={"namespace": name[:NAME_BYTES_MAX]},
            )
        return found

    def with_new(self, name: str, settings: NamespaceChange) -> "NamespaceList":
        """Raises: `InvalidRequest`; `PreconditionFailed` if it exists with other settings, or there are too many."""
        if len(name) > NAME_BYTES_MAX or not _NAME.fullmatch(name):
            raise InvalidRequest(
                f"the name of a namespace has 1 to {NAME_BYTES_MAX} of a-z 0-9 _ . - and begins with a letter or digit",
                metadata={"field": "name"},
            )
        if (old := self.by_name.get(name)) is not None:
            if old != settings.apply_to(Namespace(old.number, name)):
                raise PreconditionFailed(
                    f"namespace {name} exists with other settings: `raftcache namespace set {name}` changes them"
                )
            return self
        if len(self.by_name) >= NAMESPACES_MAX:
            raise PreconditionFailed(f"a cluster has at most {NAMESPACES_MAX} namespaces: drop one first")
        new = settings.apply_to(Namespace(self.next_number, name))
        return NamespaceList(self.epoch + 1, self.next_number + 1, self.by_name | {name: new})

    def with_changed(self, name: str, change: NamespaceChange) -> "NamespaceList":
        """Raises: `NamespaceNotFound`, `InvalidRequest`."""
        old = self.named(name)
        new = change.apply_to(old)
        return self if new == old else replace(self, epoch=self.epoch + 1, by_name=self.by_name | {name: new})

    def with_flushed(self, numbers: list[int]) -> "NamespaceList":
        """Drops these namespaces, and gives each a successor with its name and settings. Raises: as `without`."""
        listed = self
        for old in self.by_name.values():
            if old.number in numbers:
                by_name = listed.without(old).by_name | {old.name: replace(old, number=listed.next_number)}
                listed = NamespaceList(self.epoch + 1, listed.next_number + 1, by_name)
        return listed

    def without(self, namespace: Namespace) -> "NamespaceList":
        """Goes by its number: a successor of the same name stays. Raises: `InvalidRequest` for the default namespace."""
        if namespace.name == DEFAULT_NAME:
            raise InvalidRequest("the default namespace cannot be dropped", metadata={"field": "name"})
        others = {name: other for name, other in self.by_name.items() if other.number != namespace.number}
        return self if others == self.by_name else replace(self, epoch=self.epoch + 1, by_name=others)

    def encode(self) -> dict[str, Any]:
        """For the directory's JSON."""
        listed = [asdict(namespace) for namespace in self.by_name.values()]
        return {"epoch": self.epoch, "next_number": self.next_number, "listed": listed}


def initial_namespaces() -> NamespaceList:
    """What a cluster begins with, and its shards too."""
    return NamespaceList(0, FIRST_NAMED_NAMESPACE, {DEFAULT_NAME: Namespace()})


def decode_namespaces(document: dict[str, Any] | None) -> NamespaceList:
    """The inverse of `NamespaceList.encode`; None: the directory has none."""
    if document is None:
        return initial_namespaces()
    listed = [Namespace(**(entry | {"eviction": Eviction(entry["eviction"])})) for entry in document["listed"]]
    return NamespaceList(document["epoch"], document["next_number"], {each.name: each for each in listed})
