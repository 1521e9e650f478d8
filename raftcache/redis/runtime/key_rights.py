"""What one user may do with the keys of one database and with pub/sub channels.

The client's node checks each command against these rights. A script can use keys that it does not declare, so its leader
call carries the rights to the slot's leader, which checks each `redis.call` in the same way. The leader never looks the
user up, because its copy of the users and roles may be older or newer.
"""

from typing import Final

from raftcache.auth.permissions import PrefixSet
from raftcache.redis.runtime.command_table import READ, WRITE, RedisCommand
from raftcache.redis.runtime.leader_codec import KEY_RIGHTS
from raftcache.redis.runtime.pausing import paced

KEYSPACE_PREFIX: Final = b"__key"
"""The start of the names of all channels that carry keyspace events."""
UNCHECKED: Final = b"*"
"""The value of `LeaderCall.rights` while access control is off. The leader then checks no command of a script."""
NO_KEY_PERMISSION: Final = "No permissions to access a key"
NO_CHANNEL_PERMISSION: Final = "No permissions to access a channel"
NO_COMMAND_PERMISSION: Final = "User {user} has no permissions to run the '{command}' command"


class KeyRights:
    """The keys of one namespace that a user may read and write, and the channels to which the user may publish."""

    def __init__(
        self,
        user: str,
        namespace: str,
        *,
        readable: PrefixSet,
        writable: PrefixSet,
        publishable: PrefixSet,
        flush_granted: bool,
    ) -> None:
        self.user = user
        self.namespace = namespace
        self.readable = readable
        self.writable = writable
        self.publishable = publishable
        self.flush_granted = flush_granted
        self._all_keys: bool = readable.everything and writable.everything

    def forbidden_on_keys(self, command: RedisCommand, arguments: list[bytes], keys: list[bytes]) -> str:
        """Returns "" if the user may run `command` on `keys`, or words that complete "user NAME may not ..."."""
        if self._all_keys:
            return ""
        if not self.readable.everything and command.reads_any_key(arguments):
            return f"read all keys in namespace '{self.namespace}'"
        last, reads_all = len(command.access.bits) - 1, command.reads_its_keys(arguments)
        for position, key in enumerate(paced(keys)):
            access = command.access.bits[min(position, last)]
            if access & WRITE and not self.writable.contains(key):
                return f"write this key in namespace '{self.namespace}'"
            if (reads_all or access & READ) and not self.readable.contains(key):
                return f"read this key in namespace '{self.namespace}'"
        return ""

    def forbidden_on_channel(self, channel: bytes) -> str:
        """Like `forbidden_on_keys`, for publishing to `channel`."""
        if channel.startswith(KEYSPACE_PREFIX):
            return "publish to the channels of keyspace events, which no user may"
        return "" if self.publishable.contains(channel) else "publish to this channel"

    def encode(self) -> bytes:
        """Serializes the rights, to be sent along with a script to the shard's leader."""
        readable, writable, publishable = self.readable.prefixes, self.writable.prefixes, self.publishable.prefixes
        return KEY_RIGHTS.encode((self.user, self.namespace, readable, writable, publishable, self.flush_granted))


def decode_key_rights(data: bytes) -> KeyRights:
    """Parses the result of `KeyRights.encode`. Empty `data` allows nothing. Raises: `MalformedBytes`."""
    user, namespace, readable, writable, publishable, flush_granted = (
        KEY_RIGHTS.decode(data) if data else ("", "", [], [], [], False)
    )
    return KeyRights(
        user,
        namespace,
        readable=PrefixSet(readable),
        writable=PrefixSet(writable),
        publishable=PrefixSet(publishable),
        flush_granted=flush_granted,
    )
