"""The list of namespaces in the cluster metadata.

Rules of this file:
- the methods are pure: a change returns a new list, or the same object if nothing changes. So every change but a swap
  may be repeated;
- a name may be used again, but a number never. So a request in flight for a dropped namespace cannot reach a new one of
  the same name;
- a name never leads to two namespaces that serve the same key. So a namespace is *suspended* in all its shards before
  it is dropped or renamed. A flush needs no such step, because each key stays in its shard;
- the name `default` always leads to a sharded namespace, which may be replaced like any other;
- a pinned namespace keeps all its keys in one slot, which follows from its number. So it is placed on a shard by
  skipping numbers, and it is pinned or sharded for as long as it exists.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import Struct

from raftcache.errors import InvalidRequest, NamespaceNotFound, PreconditionFailed
from raftcache.model.ids import BASE_NAME_BYTES_MAX, NAMESPACE_NAME_BYTES_MAX, base_name
from raftcache.statemachine.model.layout import FIRST_NAMED_NAMESPACE
from raftcache.statemachine.model.slots import PINNED, SLOT_COUNT, SlotRanges, is_pinned, pinned_slot, serial_of
from raftcache.statemachine.model.ttl import TTL_MS_MAX, bad_ttl_error
from raftcache.statemachine.tables.namespaces import (
    DEFAULT_NAME,
    UNLIMITED,
    Eviction,
    Namespace,
    QuotaAllocation,
    QuotaShare,
)

NAMESPACES_MAX: Final = 64
"""The most namespaces of a cluster. Every shard holds a quota share of each one, and reports its usage."""
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_.-]*")
_SERIAL_MAX: Final = PINNED - 2
"""The highest serial number, which is a namespace's number without the bit `PINNED`. It leaves room for `number + 1` in
32 bits, because that ends the key range of the namespace's records.
"""
_ALL_SLOTS: Final[SlotRanges] = ((0, SLOT_COUNT),)

Suspensions = set[tuple[int, int]]
"""A set of suspensions, each as the number of its namespace and the epoch at which it began."""


@dataclass(slots=True, frozen=True)
class NamespaceChange:
    """The settings that an operator wants to change. None keeps a setting; 0 removes a limit or the default TTL."""

    bytes_max: int | None = None
    keys_max: int | None = None
    eviction: Eviction | None = None
    default_ttl_ms: int | None = None
    pinned: bool | None = None
    """Whether a new namespace is pinned; None means sharded. An existing namespace cannot change its kind."""

    def apply_to(self, old: Namespace) -> Namespace:
        """Returns `old` with these settings changed. Raises: `InvalidRequest` if the default TTL is too long."""
        new = Namespace(
            old.number,
            old.name,
            old.bytes_max if self.bytes_max is None else min(self.bytes_max or UNLIMITED, UNLIMITED),
            old.keys_max if self.keys_max is None else min(self.keys_max or UNLIMITED, UNLIMITED),
            old.eviction if self.eviction is None else self.eviction,
            old.default_ttl_ms if self.default_ttl_ms is None else self.default_ttl_ms,
            old.renamed_epoch,
            old.suspended_epoch,
            old.token_floor,
        )
        if new.default_ttl_ms > TTL_MS_MAX:
            raise bad_ttl_error(new.default_ttl_ms)
        return new


@dataclass(slots=True, frozen=True)
class NamespaceList:
    """One immutable version of the list of a cluster's namespaces."""

    epoch: int
    """The number of changes made to the list. It is 0 in a new cluster."""
    next_number: int
    """The lowest number, ignoring the bit `PINNED`, that a new namespace can get. It only grows."""
    by_name: dict[str, Namespace]
    """The namespaces by name, in the order in which they got their numbers."""
    token_floor: int = 0
    """An upper bound on the fencing tokens that namespaces issued before a drop or rename. New tokens lie above it."""

    def named(self, name: str) -> Namespace:
        """Returns the namespace with this name. Raises: `NamespaceNotFound` if there is none."""
        found = self.by_name.get(name)
        if found is None:
            raise NamespaceNotFound(
                f"there is no namespace {name[:NAMESPACE_NAME_BYTES_MAX]!r}; `raftcache namespace list` shows those that exist",
                metadata={"namespace": name[:NAMESPACE_NAME_BYTES_MAX]},
            )
        return found

    def allocation(self, stamp: tuple[int, int], shares: tuple[QuotaShare, ...]) -> QuotaAllocation:
        """Returns the allocation that gives a shard this list and these `shares` of the quotas. `stamp` is the term of
        the catalog's leader and the allocation's sequence number.
        """
        return QuotaAllocation(stamp, self.epoch, self.next_number, shares, self.token_floor)

    def with_new(
        self, name: str, settings: NamespaceChange, shards: Sequence[SlotRanges] = (_ALL_SLOTS,)
    ) -> "NamespaceList":
        """Returns the list with a new namespace, or `self` if it exists already with the same settings.

        `shards` has the slot ranges of each shard that may hold a pinned namespace. A new pinned namespace is placed on
        one of the shards that have the fewest pinned namespaces.

        Raises: `InvalidRequest` for an invalid name or invalid settings; `PreconditionFailed` if the namespace exists
        with other settings, or if there are too many.
        """
        check_name(name)
        if (old := self.by_name.get(name)) is not None:
            _check_kind(old, settings)
            if old != settings.apply_to(_with_settings_of(Namespace(), old)):
                raise PreconditionFailed(
                    f"namespace {name} exists with other settings: `raftcache namespace set {name}` changes them"
                )
            return self
        if len(self.by_name) >= NAMESPACES_MAX:
            raise PreconditionFailed(f"a cluster can have at most {NAMESPACES_MAX} namespaces: drop one first")
        number = self._new_number(self._with_fewest_pinned(shards) if settings.pinned else None)
        new = settings.apply_to(Namespace(number, name, token_floor=self.token_floor))
        return NamespaceList(self.epoch + 1, serial_of(number) + 1, self.by_name | {name: new}, self.token_floor)

    def with_changed(self, name: str, change: NamespaceChange) -> "NamespaceList":
        """Returns the list with the settings of the namespace `name` changed.

        Raises: `NamespaceNotFound`; `InvalidRequest` for invalid settings; `PreconditionFailed` if `change` would make
        a pinned namespace sharded, or the reverse.
        """
        old = self.named(name)
        _check_kind(old, change)
        return self._with([change.apply_to(old)])

    def with_flushed(self, numbers: list[int], shards: Sequence[SlotRanges] = (_ALL_SLOTS,)) -> "NamespaceList":
        """Returns the list with each namespace in `numbers` replaced by an empty one that has the same name and
        settings, and a new number. This implements Redis' FLUSHDB and FLUSHALL.

        `shards` has the slots of each shard, or of each child if it is being split. A pinned namespace stays on its
        shard, usually in another slot.

        Raises: `InvalidRequest` for the default namespace; `PreconditionFailed` if no number is left.
        """
        listed = self
        for old in self.by_name.values():
            if old.number in numbers:
                own = next((ranges for ranges in shards if _is_pinned_in(old.number, ranges)), _ALL_SLOTS)
                number = listed._new_number(own if is_pinned(old.number) else None)
                empty = replace(old, number=number, renamed_epoch=0, suspended_epoch=0)
                by_name = listed.without(old).by_name | {old.name: empty}
                listed = NamespaceList(self.epoch + 1, serial_of(number) + 1, by_name, self.token_floor)
        return listed

    def with_replaced(
        self, name: str, *, replacement: str, old_name: str, replacement_number: int | None = None
    ) -> "NamespaceList":
        """Returns the list in which the namespace `replacement` is called `name`. If a namespace has that name, it passes
        its settings on, and is renamed to `old_name`. With `replacement_number`, the change may be repeated.

        Raises: `InvalidRequest` for invalid names; `NamespaceNotFound`; `PreconditionFailed` if `old_name` is taken, or
        `replacement` has another number.
        """
        check_name(name)
        check_name(old_name)
        if len({name, replacement, old_name}) < 3 or replacement == DEFAULT_NAME:
            raise InvalidRequest("the three names must differ, and the default namespace cannot replace another")
        old = self.by_name.get(name)
        if old is not None and old.number == replacement_number:
            return self
        new = self._renamed(replacement, to=name)
        if replacement_number not in (None, new.number):
            raise PreconditionFailed(f"namespace {replacement} was flushed or recreated in the meantime")
        if old is None:
            return self._with([new])
        if name == DEFAULT_NAME and is_pinned(new.number):
            raise InvalidRequest("the default namespace is always sharded")
        if old_name in self.by_name:
            raise PreconditionFailed(f"namespace {old_name} exists: drop it first")
        return self._with([self._renamed(name, to=old_name), _with_settings_of(old, new)])

    def with_swapped(self, first: Namespace, second: Namespace) -> "NamespaceList":
        """Returns the list in which two namespaces have exchanged their names and settings, as in Redis' SWAPDB. Unlike
        the other changes, it must not be repeated.
        """
        pairs = [(first, second), (second, first)]
        return self._with([_with_settings_of(new, self._renamed(old.name, to=new.name)) for old, new in pairs])

    def with_token_floor(self, revision: int) -> "NamespaceList":
        """Completes a change that has dropped or renamed namespaces, whose shards had at most this `revision`."""
        floor = max(self.token_floor, revision)
        renamed = [each for each in self.by_name.values() if each.renamed_epoch == self.epoch]
        by_name = self.by_name | {each.name: replace(each, token_floor=floor) for each in renamed}
        return replace(self, by_name=by_name, token_floor=floor)

    def with_fenced(self, names: set[str]) -> "NamespaceList":
        """Returns the list in which these namespaces refuse the requests that were made with an earlier list."""
        fenced = [replace(each, renamed_epoch=self.epoch + 1) for each in self.by_name.values() if each.name in names]
        return self._with(fenced)

    def with_suspended(self, namespaces: list[Namespace]) -> "NamespaceList":
        """Returns the list with `namespaces` suspended. Those that are suspended already stay unchanged."""
        return self._with(
            [replace(each, suspended_epoch=self.epoch + 1) for each in namespaces if not each.suspended_epoch]
        )

    def with_resumed(self, suspensions: Suspensions) -> "NamespaceList":
        """Returns the list with these suspensions ended. A namespace that was suspended again since stays suspended."""
        ended = [each for each in self.by_name.values() if (each.number, each.suspended_epoch) in suspensions]
        return self._with([replace(each, suspended_epoch=0) for each in ended])

    def suspensions(self) -> Suspensions:
        """Returns the suspensions that are in force."""
        return {(each.number, each.suspended_epoch) for each in self.by_name.values() if each.suspended_epoch}

    def losing_names_in(self, later: "NamespaceList") -> list[Namespace]:
        """Returns the namespaces of this list that `later` lacks, or has under another name."""
        names = {each.number: name for name, each in later.by_name.items()}
        return [each for each in self.by_name.values() if names.get(each.number) != each.name]

    def without(self, namespace: Namespace) -> "NamespaceList":
        """Returns the list without `namespace`. It is matched by number, so a newer namespace of the same name stays.

        Raises: `InvalidRequest` for the default namespace; `PreconditionFailed` if it was renamed or replaced.
        """
        if namespace.name == DEFAULT_NAME:
            raise InvalidRequest("the default namespace cannot be dropped", metadata={"field": "name"})
        self.check_not_renamed(namespace)
        others = {name: other for name, other in self.by_name.items() if other.number != namespace.number}
        return self if others == self.by_name else replace(self, epoch=self.epoch + 1, by_name=others)

    def without_named(self, name: str) -> "NamespaceList":
        """Returns the list without whichever namespace has this name, or the list itself if none has."""
        return self.without(self.by_name[name]) if name in self.by_name else self

    def check_not_renamed(self, earlier: Namespace) -> None:
        """Raises `PreconditionFailed` if the namespace `earlier` has been renamed, or another one has been renamed to
        its name. `earlier` comes from an older list. Without this check, a repeated flush or drop would delete the
        wrong keys.
        """
        for each in self.by_name.values():
            if each.renamed_epoch and (each.name == earlier.name) != (each.number == earlier.number):
                raise PreconditionFailed(f"namespace {earlier.name} was renamed or replaced in the meantime: try again")

    def _renamed(self, name: str, *, to: str) -> Namespace:
        return replace(self.named(name), name=to, renamed_epoch=self.epoch + 1, suspended_epoch=0)

    def _with(self, changed: list[Namespace]) -> "NamespaceList":
        """Returns the list in which each of `changed` replaces the namespace of the same number."""
        by_number = {each.number: each for each in [*self.by_name.values(), *changed]}
        by_name = {each.name: each for each in by_number.values()}
        return self if by_name == self.by_name else replace(self, epoch=self.epoch + 1, by_name=by_name)

    def _with_fewest_pinned(self, shards: Sequence[SlotRanges]) -> SlotRanges:
        """Returns the slots of all those `shards` that hold the fewest pinned namespaces."""
        counts = [sum([_is_pinned_in(each.number, ranges) for each in self.by_name.values()]) for ranges in shards]
        fewest = min(counts)
        return tuple([span for ranges, count in zip(shards, counts, strict=True) if count == fewest for span in ranges])

    def _new_number(self, pinned_in: SlotRanges | None) -> int:
        """Returns the number for a new namespace. The number pins it to a slot in `pinned_in`, or makes it sharded if
        `pinned_in` is None.

        Raises: `PreconditionFailed` if no such number is left.
        """
        for serial in range(self.next_number, min(self.next_number + SLOT_COUNT, _SERIAL_MAX + 1)):
            if pinned_in is None:
                return serial
            if _is_pinned_in(PINNED | serial, pinned_in):
                return PINNED | serial
        raise PreconditionFailed(
            "the cluster has used up its namespace numbers, by creating and flushing namespaces: restore a backup of it "
            "into a new cluster"
        )


def check_name(name: str) -> None:
    """Raises `InvalidRequest` unless a namespace may have this name."""
    if len(name) > NAMESPACE_NAME_BYTES_MAX or len(base_name(name)) > BASE_NAME_BYTES_MAX or not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"a namespace name must have 1 to {BASE_NAME_BYTES_MAX} characters from a-z 0-9 _ . - and begin with "
            "a letter or digit",
            metadata={"field": "name"},
        )


def kind_of(number: int) -> str:
    """Returns "pinned" or "sharded", for the namespace with this number."""
    return "pinned" if is_pinned(number) else "sharded"


def _with_settings_of(model: Namespace, namespace: Namespace) -> Namespace:
    return NamespaceChange(*model.limits(), model.eviction, model.default_ttl_ms).apply_to(namespace)


def _is_pinned_in(number: int, ranges: SlotRanges) -> bool:
    slot = pinned_slot(number)
    return is_pinned(number) and any(lo <= slot < hi for lo, hi in ranges)


def _check_kind(old: Namespace, change: NamespaceChange) -> None:
    """Raises `PreconditionFailed` if `change` would make the pinned namespace `old` sharded, or the reverse."""
    if change.pinned is not None and change.pinned != is_pinned(old.number):
        raise PreconditionFailed(
            f"namespace {old.name} exists and is {kind_of(old.number)}, which cannot be changed in place: "
            "`raftcache namespace convert` copies its keys into one of the other kind"
        )


def initial_namespaces() -> NamespaceList:
    """Returns the list with which a new cluster and its shards begin. It has only the default namespace."""
    return NamespaceList(0, FIRST_NAMED_NAMESPACE, {DEFAULT_NAME: Namespace()})


class StoredNamespaces(Struct):
    """A `NamespaceList` in the form in which the cluster metadata stores it."""

    epoch: int
    next_number: int
    listed: list[Namespace]
    token_floor: int

    @staticmethod
    def from_list(namespaces: NamespaceList) -> "StoredNamespaces":
        listed = list(namespaces.by_name.values())
        return StoredNamespaces(namespaces.epoch, namespaces.next_number, listed, namespaces.token_floor)

    def to_list(self) -> NamespaceList:
        by_name = {each.name: each for each in self.listed}
        return NamespaceList(self.epoch, self.next_number, by_name, self.token_floor)
