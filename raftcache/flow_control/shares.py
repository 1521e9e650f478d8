"""Divides a limited resource among its owners, who are users or namespaces, without any configuration.

An owner may hold seven eighths of what the others leave. So one that is alone gets nearly all, and some is left for the
next. These are the dynamic thresholds by which switches share their buffers (Choudhury and Hahne, 1998).
"""

from typing import Final

NO_OWNER: Final = 0
"""The owner that may use all of a resource: the node itself, and the clients that name no user. It equals `NO_USER`."""
RESERVE_DIVISOR: Final = 64
"""This fraction of each limit is for administrators, because several owners together can take nearly all the rest."""


def allowance(limit: int, held_by_others: int, owner: int, is_admin: bool = False) -> int:
    """Returns how much of `limit` the owner may hold."""
    left = limit - held_by_others
    if owner != NO_OWNER:
        left -= 0 if is_admin else limit // RESERVE_DIVISOR
        left -= left // 8
    return max(left, 0)


class Resource:
    """Something of which a node has a limited amount, such as connections or bytes."""

    def __init__(self) -> None:
        self.total = 0
        self.shares: dict[int, Share] = {}

    def share_of(self, owner: int, is_admin: bool = False) -> "Share":
        """Returns the share of `owner`, which is empty at first."""
        share = self.shares.get(owner)
        if share is None:
            share = self.shares[owner] = Share(self, owner)
        share.is_admin = is_admin
        return share


class Share:
    """The part of a resource that one owner holds."""

    def __init__(self, resource: Resource, owner: int) -> None:
        self.resource = resource
        self.owner = owner
        self.is_admin = False
        self.held = 0

    def add(self, amount: int) -> None:
        """Counts `amount` more as held, or less if it is negative."""
        self.held += amount
        self.resource.total += amount

    def allowance(self, limit: int) -> int:
        """Returns how much the owner may hold now, if all owners together may hold `limit`."""
        return allowance(limit, self.resource.total - self.held, self.owner, self.is_admin)

    def allows(self, amount: int, limit: int) -> bool:
        """Returns whether the owner may take `amount` more."""
        return self.held + amount <= self.allowance(limit)
