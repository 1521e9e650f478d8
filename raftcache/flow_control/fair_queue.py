"""A queue that is fair among groups, such as the remote hosts of connections that have not signed in.

A limit that all share lets one flood keep everybody out. Here the groups take turns, and the largest loses an item first.
"""

from collections.abc import Iterator
from typing import Generic, TypeVar

ItemT = TypeVar("ItemT")


class FairQueue(Generic[ItemT]):
    """A queue of distinct items in named groups. The groups take turns, and each yields its oldest item first."""

    def __init__(self) -> None:
        self.groups: dict[str, dict[ItemT, None]] = {}
        """The items of each group, oldest first. The first group has the next turn. Invariant: none is empty."""
        self._group_of: dict[ItemT, str] = {}

    def __len__(self) -> int:
        return len(self._group_of)

    def __iter__(self) -> Iterator[ItemT]:
        return iter(self._group_of)

    def add(self, item: ItemT, group: str) -> None:
        """Makes `item` the newest of `group`."""
        self.discard(item)
        self._group_of[item] = group
        self.groups.setdefault(group, {})[item] = None

    def discard(self, item: ItemT) -> None:
        group = self._group_of.pop(item, None)
        if group is not None:
            del self.groups[group][item]
            if not self.groups[group]:
                del self.groups[group]

    def pop(self) -> ItemT:
        """Removes and returns the oldest item of the group whose turn it is. The queue must not be empty."""
        group = next(iter(self.groups))
        items = self.groups[group] = self.groups.pop(group)
        item = next(iter(items))
        self.discard(item)
        return item

    def oldest_of_largest_group(self) -> ItemT:
        """Returns the item to drop when there are too many. The queue must not be empty."""
        largest = max(self.groups.values(), key=len)
        return next(iter(largest))
