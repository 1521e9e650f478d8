"""`Requester`: the user on whose behalf an operation uses a lease or a session, each of which belongs to one user.

The node that receives a request decides who its user is, and writes that into the operation. So the state machine only
compares ids that are in the log, and never needs the table of users and roles.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftcache.model.ids import NO_USER, UserId


class LeaseScope(IntEnum):
    """Whose leases a request may use. The numeric values are part of the log format."""

    OWN = 0
    """The request may use only the leases of its user."""
    UNOWNED = 1
    """The request may also use leases without an owner, which were granted while access control was off."""
    ALL = 2
    """The request may use every lease."""


@dataclass(slots=True, frozen=True)
class Requester:
    """The user who has sent an operation, and owns what it creates. `scope` says whose leases the user may use."""

    user: UserId
    scope: LeaseScope = LeaseScope.OWN

    def may_use_lease_of(self, owner: UserId) -> bool:
        """Returns whether the request may renew, revoke, read and attach keys to a lease that belongs to `owner`."""
        if owner == self.user or self.scope is LeaseScope.ALL:
            return True
        return owner == NO_USER and self.scope is LeaseScope.UNOWNED


ANONYMOUS: Final = Requester(NO_USER)
"""The requester of an operation that names no user. It may use nothing that belongs to a user."""
