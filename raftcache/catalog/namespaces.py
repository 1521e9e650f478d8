"""The list of namespaces in the cluster metadata. A namespace is a separate key space with its own limits and eviction
policy.

Rules of this file:
- the methods are pure: a change returns a new list, or the same object if nothing changes. So every change may be
  repeated;
- a name may be used again, but a number never. So a request in flight for a dropped namespace cannot reach a new one of
  the same name.
"""

import re
from dataclasses import asdict, dataclass, replace
from typing import Final

from msgspec import Struct, structs

from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.ttl import TTL_MS_MAX, bad_ttl_error
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME, UNLIMITED, Eviction, Namespace

NAMESPACES_MAX: Final = 64
"""The maximum number of namespaces in a cluster. Every shard holds a quota share of each namespace and reports its
usage.
"""
NAME_BYTES_MAX: Final = 64
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_.-]*")


@dataclass(slots=True, frozen=True)
class NamespaceChange:
    """The namespace settings that an operator wants to set. None leaves a setting as it is; 0 removes a limit or the
    default TTL.
    """

    bytes_max: int | None = None
    keys_max: int | None = None
    eviction: Eviction | None = None
    default_ttl_ms: int | None = None

    def apply_to(self, old: Namespace) -> Namespace:
        """Returns the namespace `old` with these settings changed.

        Raises: `InvalidRequest` if the default TTL is too long, or if the result has an eviction policy but no limit.
        """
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
    """One immutable version of the list of a cluster's namespaces (separate key spaces, like Redis' databases), with
    their numeric ids and settings.
    """

    epoch: int
    """The number of changes made to the list. It is 0 in a new cluster."""
    next_number: int
    """The number that the next new namespace gets. Numbers are never used again."""
    by_name: dict[str, Namespace]
    """The namespaces by name, in the order of their numbers."""

    def named(self, name: str) -> Namespace:
        """Returns the namespace with this name. Raises: `NamespaceNotFound` if there is none."""
        found = self.by_name.get(name)
        if found is None:
            raise NamespaceNotFound(
                f"there is no namespace {name[:NAME_BYTES_MAX]!r}; `raftcache namespace list` shows those that exist",
                metadata={"namespace": name[:NAME_BYTES_MAX]},
            )
        return found

    def with_new(self, name: str, settings: NamespaceChange) -> "NamespaceList":
        """Returns the list with a new namespace, or `self` if it exists already with the same settings.

        Raises: `InvalidRequest` for an invalid name or invalid settings; `PreconditionFailed` if the namespace exists
        with other settings, or if there are too many.
        """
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
        """Returns the list with the settings of the namespace `name` changed.

        Raises: `NamespaceNotFound`; `InvalidRequest` for invalid settings.
        """
        old = self.named(name)
        new = change.apply_to(old)
        return self if new == old else replace(self, epoch=self.epoch + 1, by_name=self.by_name | {name: new})

    def with_flushed(self, numbers: list[int]) -> "NamespaceList":
        """Returns the list with each namespace in `numbers` replaced by an empty one that has the same name and
        settings, and a new number. This implements Redis' FLUSHDB and FLUSHALL.

        Raises: `InvalidRequest` for the default namespace.
        """
        listed = self
        for old in self.by_name.values():
            if old.number in numbers:
                by_name = listed.without(old).by_name | {old.name: replace(old, number=listed.next_number)}
                listed = NamespaceList(self.epoch + 1, listed.next_number + 1, by_name)
        return listed

    def without(self, namespace: Namespace) -> "NamespaceList":
        """Returns the list without `namespace`. It is matched by number, so a newer namespace of the same name stays.

        Raises: `InvalidRequest` for the default namespace.
        """
        if namespace.name == DEFAULT_NAME:
            raise InvalidRequest("the default namespace cannot be dropped", metadata={"field": "name"})
        others = {name: other for name, other in self.by_name.items() if other.number != namespace.number}
        return self if others == self.by_name else replace(self, epoch=self.epoch + 1, by_name=others)


def initial_namespaces() -> NamespaceList:
    """Returns the list with which a new cluster and its shards begin. It has only the default namespace."""
    return NamespaceList(0, FIRST_NAMED_NAMESPACE, {DEFAULT_NAME: Namespace()})


class _StoredNamespace(Struct):
    """The fields of a `Namespace`. msgspec cannot decode that class itself, because compiling erases its annotations."""

    number: int
    name: str
    bytes_max: int
    keys_max: int
    eviction: Eviction
    default_ttl_ms: int


class StoredNamespaces(Struct):
    """A `NamespaceList` in the form in which the cluster metadata stores it."""

    epoch: int
    next_number: int
    listed: list[_StoredNamespace]

    @staticmethod
    def from_list(namespaces: NamespaceList) -> "StoredNamespaces":
        """Converts the list of namespaces to the form that can be encoded as JSON in the cluster metadata."""
        listed = [_StoredNamespace(**asdict(each)) for each in namespaces.by_name.values()]
        return StoredNamespaces(namespaces.epoch, namespaces.next_number, listed)

    def to_list(self) -> NamespaceList:
        """Converts the namespaces that were decoded from the cluster metadata back to a `NamespaceList`."""
        by_name = {each.name: Namespace(**structs.asdict(each)) for each in self.listed}
        return NamespaceList(self.epoch, self.next_number, by_name)
