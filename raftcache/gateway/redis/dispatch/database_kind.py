"""Tracks whether the databases that a Redis client uses are pinned, which decides how commands are divided and ordered.

Invariant: all commands that a client has in flight in one database assume the same kind. So if a database has changed its
kind, the next command there waits for the earlier ones.
"""

from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.services import RedisServices


class DatabaseKind:
    """What one client knows about the kinds of its databases."""

    def __init__(self) -> None:
        self.pinned = False
        """Whether the client's last command on keys used a database that is a pinned namespace."""
        self._pinned_by_database: dict[str, bool] = {}
        """Whether each database was pinned when the client last used it."""
        self._checked_database = ""
        """The database for which `pinned` was last updated in `_namespaces_epoch`, or ""."""
        self._running_database = ""
        """The pinned database in which all running commands on keys are, or "" if they are in sharded ones."""
        self._namespaces_epoch = 0

    def note_namespaces_epoch(self, epoch: int) -> None:
        """Makes the next command look its database up again if the list of namespaces has changed."""
        if epoch != self._namespaces_epoch:
            self._namespaces_epoch, self._checked_database = epoch, ""

    def look_up_again(self) -> None:
        """Makes the next `update` look its database up again."""
        self._checked_database = ""

    def update(self, client: ClientState, services: RedisServices) -> bool:
        """Updates `pinned`, and returns whether the next command on keys may start. The command must wait if this node
        does not know its database yet. If the database has changed its kind, it must also wait for the earlier commands.
        """
        transaction = client.transaction
        name = transaction.selected or client.namespace
        if name == self._checked_database:
            return True
        pinned = services.databases.is_pinned(name)
        if pinned is None:
            # A user without a right there creates no database, and is about to be refused.
            return not client.access.has_right_in(name)
        if pinned != self._pinned_by_database.setdefault(name, pinned):
            if client.replies.running_count > 1:
                return False
            if not transaction.selected and transaction.slots:
                transaction.refused = True
            self._pinned_by_database[name] = pinned
        self.pinned, self._checked_database = pinned, name
        return True

    def could_overtake(self) -> bool:
        """Returns whether the next command on keys could overtake one in another database, and one of the two is pinned."""
        return self._running_database != (self._checked_database if self.pinned else "")

    def on_started(self) -> None:
        """Notes that a command on keys starts in the database of the last `update`."""
        self._running_database = self._checked_database if self.pinned else ""
