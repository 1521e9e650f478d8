"""Defines `ClientSocket`, the part of a Redis connection that commands and services can see.

`RedisConnection` completes it. The class is split so that the code which the connection calls need not import the
connection. It is a base class and not a `Protocol`, because compiled code calls the methods of a class directly.
"""

import asyncio
from typing import Any

from raftcache.auth.login import Login
from raftcache.gateway.listener import UserShares


class ClientSocket(asyncio.Protocol):
    """A Redis client's network connection as commands see it: its addresses and buffers, and the ways to close it."""

    def __init__(self, now_ns: int, user: UserShares) -> None:
        self.address = ""
        self.local_address = ""
        """The address that the client has connected to."""
        self.login = Login(self.address)
        self.descriptor = -1
        self.opened_ns: int = now_ns
        self.active_ns = now_ns
        """The monotonic time of the client's last command or, while the connection closes, of its last input."""
        self.held_bytes = 0
        self.user = user
        self.certificate_names: tuple[str, ...] = ()
        """The names in the verified client certificate."""
        self.hung_up = False
        """Whether the client has half-closed the connection, or the socket has closed. A blocking command such as BLPOP
        then pops no element, because the client may never read the reply.
        """
        self.writable = True
        """Whether the transport's write buffer has room. It fills when the client does not read its replies."""
        self.stopping = False
        """Whether the node is stopping, so that no command may block."""
        self.quitting = False
        """Whether the connection accepts no further command."""
        self.sign_in_deadline_ns = 0
        """The time at which the connection is closed unless its client has signed in, or 0 if it need not sign in."""
        self.lost = False
        """Whether the socket is closed and no further command will start. Later replies are dropped, because the memory
        limits no longer cover this connection.
        """
        self._transport: Any = None
        """The transport of an open socket, or None. It is `Any`, because uvloop's do not subclass asyncio's."""

    def is_open(self) -> bool:
        """Returns whether the socket is open, so that replies can still reach the client."""
        return self._transport is not None

    def buffered_bytes(self) -> int:
        """Returns the bytes of replies that wait in the transport's write buffer."""
        return int(self._transport.get_write_buffer_size()) if self.is_open() else 0

    def unparsed_bytes(self) -> int:
        """Returns the bytes of memory that hold received input which has not been dispatched as commands yet."""
        raise NotImplementedError

    def is_throttled(self) -> bool:
        """Returns whether its user is short of memory, and the connection has no reservation."""
        return False

    def reserve_for_reply(self, size: int) -> bool:
        """Returns whether there is memory for a reply of `size` bytes. If not, the connection waits in line for it."""
        return True

    def try_charge(self, size: int) -> bool:
        """Like `reserve_for_reply`, but the connection does not wait in line if memory is short."""
        return True

    def can_reply(self) -> bool:
        """Returns whether the connection accepts commands, and its socket is open and has room for replies."""
        return False

    def write_directly(self, replies: bytes) -> None:
        """Writes replies outside the connection's turn. It requires `can_reply`, and that no earlier reply is pending."""
        raise NotImplementedError

    def request_turn(self) -> None:
        """Makes the connection write its ready replies and start further commands in the next event-loop iteration."""
        raise NotImplementedError

    def quit(self) -> None:
        """Accepts no further command, and closes the connection after the replies of the commands that have started."""
        raise NotImplementedError

    def abort(self) -> None:
        """Closes the connection at once, and drops the replies that are not sent yet."""
        raise NotImplementedError


class NoSocket(ClientSocket):
    """A stand-in socket for a client whose Redis commands arrive by another protocol. It only holds the login."""

    def __init__(self, login: Login, user: UserShares) -> None:
        super().__init__(0, user)
        self.login, self.address = login, login.address

    def request_turn(self) -> None:
        """Does nothing, because the sender of the commands gets their replies by a callback."""

    def abort(self) -> None:
        """Does nothing: the commands end with errors instead."""


class ClosedSocket(NoSocket):
    """Takes the place of a connection that has ended. A connection and its parts refer to each other, so they would
    otherwise wait for a full garbage collection. Timers and responses that still reach the client find this socket.
    """

    def __init__(self, connection: ClientSocket) -> None:
        super().__init__(connection.login, connection.user)
        self.hung_up = self.quitting = self.lost = True

    def unparsed_bytes(self) -> int:
        return 0

    def quit(self) -> None:
        """Does nothing."""
