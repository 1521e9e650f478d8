"""Keeps the other users of this machine away from a peer port without TLS.

Nodes trust each other's requests, and without TLS nothing in the handshake is secret. So any local user could connect to
a loopback peer port, or listen on that of a stopped node, and bypass access control. The kernel knows who owns the other
end of a loopback connection, so only the node's own user and root are admitted. That needs nothing from the peer,
whichever release it runs.

The owner comes from the socket table in /proc. Netlink would be quicker, but hardened services may not use it.
"""

import asyncio
import ipaddress
import os
import socket
import struct
from collections.abc import Callable
from typing import Final

from raftcache.errors import ProtocolError
from raftcache.transport.handshake import Address

_TABLES: Final = {4: "/proc/self/net/tcp", 6: "/proc/self/net/tcp6"}
_READS_MAX: Final = 2
"""How often the table is read, because a read may miss a row while other sockets come and go."""


class LocalUserCheck:
    """Finds out once whether the other end of one connection without TLS belongs to a trusted user."""

    def __init__(self, own: Address, other: Address, is_enforced: Callable[[], bool]) -> None:
        """`own` and `other` are the connection's two ends. `is_enforced` says whether strangers are refused now."""
        self._own = own
        self._other = other
        self._is_enforced = is_enforced
        self._refusal: str | None = None

    def refusal(self) -> str:
        """Returns why the other end is not trusted, or "" if it is. The first call reads the kernel's socket table."""
        if self._refusal is None:
            owner = socket_owner(self._other, connected_to=self._own)
            who = "an unknown user" if owner is None else f"user id {owner}"
            self._refusal = (
                ""
                if owner in (0, os.geteuid())
                else f"the process at port {self._other[1]} belongs to {who}; with access control and without TLS, "
                "only processes of this node's operating system user and of root can be nodes"
            )
        return self._refusal

    def require_trusted(self) -> None:
        """Raises `ProtocolError` if the other end is not trusted, and the check is enforced now."""
        if self._refusal != "" and self._is_enforced() and self.refusal():
            raise ProtocolError(self.refusal())


def check_of(transport: asyncio.BaseTransport, is_enforced: Callable[[], bool]) -> LocalUserCheck | None:
    """Returns the check for a new connection, or None if it has TLS, whose certificates say who is a node."""
    if transport.get_extra_info("ssl_object") is not None:
        return None
    # A socket that was reset has no addresses, but may still have bytes to read. Port 0 has no owner.
    own, other = (transport.get_extra_info(name) or ("127.0.0.1", 0) for name in ("sockname", "peername"))
    return LocalUserCheck(own[:2], other[:2], is_enforced)


def socket_owner(address: Address, *, connected_to: Address) -> int | None:
    """Returns the user id that owns the local TCP socket at `address`, or None if no process has it open."""
    ip, other_ip = _ip_of(address), _ip_of(connected_to)
    ends = {ip.version: (ip.packed, other_ip.packed)}
    if ip.version == 4 and socket.has_ipv6:
        # An IPv6 socket can have an IPv4 connection, and is then listed with mapped addresses.
        mapped = bytes(10) + b"\xff\xff"
        ends[6] = (mapped + ip.packed, mapped + other_ip.packed)
    for _ in range(_READS_MAX):
        for version, (packed, other_packed) in ends.items():
            wanted = f": {_listed(packed, address[1])} {_listed(other_packed, connected_to[1])} "
            if columns := _find_row(_TABLES[version], wanted):
                # A socket that its process has closed has no inode, and is listed as root's.
                return int(columns[7]) if int(columns[9]) else None
    return None


def _find_row(table: str, text: str) -> list[str]:
    """Returns the columns of the first row of the file `table` that contains `text`, or none."""
    try:
        with open(table, encoding="ascii") as rows:
            return next((row.split() for row in rows if text in row), [])
    except OSError:
        return []


def _ip_of(address: Address) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    ip = ipaddress.ip_address(address[0])
    return getattr(ip, "ipv4_mapped", None) or ip


def _listed(packed_ip: bytes, port: int) -> str:
    """Formats an address as the socket table does, which prints each 32-bit word in this machine's byte order."""
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", packed_ip)) + f":{port:04X}"
