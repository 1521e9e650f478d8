"""Parses and formats `host:port`, by one rule for settings, commands, the cluster metadata and logs.

An IPv6 address is written in brackets (RFC 3986 §3.2.2). Names are not resolved here.
"""

import ipaddress
import re
from collections.abc import Sequence
from itertools import chain, zip_longest
from typing import Any, TypeAlias

PORT_MAX = 65_535
ATTEMPT_DELAY_SECONDS = 0.25
"""How long one address of a host is dialled before the next is tried in parallel (RFC 8305 §8)."""

AddressInfo: TypeAlias = tuple[int, int, int, str, Any]
"""One address of a host, as `socket.getaddrinfo` returns it."""


def parse_address(text: str, *, port_min: int = 0, example_port: int = 7400) -> tuple[str, int]:
    """Splits `host:port` or `[v6]:port` into host and port. Listeners may allow port 0 (any free port); callers that
    dial pass `port_min=1`.

    Raises: `ValueError`, whose message continues a sentence that begins with the address ("is a URL; ...").
    """
    if "://" in text:
        raise ValueError("is a URL; write only host:port")
    if "," in text:
        raise ValueError("is a list; write one host:port")
    host, colon, port = text.rpartition(":")
    if not colon or not host:
        raise ValueError(f'is not host:port; write "127.0.0.1:{example_port}" or "[::1]:{example_port}"')
    if not (port.isascii() and port.isdigit()) or not port_min <= int(port) <= PORT_MAX:
        raise ValueError(f"has the bad port {port!r}; the port must be between {port_min} and {PORT_MAX}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f'has an IPv6 address without brackets; write "[::1]:{example_port}"')
    if not host or any(character.isspace() or character in "/[]" for character in host):
        raise ValueError(f"has the bad host {host!r}")
    return host, int(port)


def format_address(address: tuple[str, int]) -> str:
    """Returns `host:port`, with an IPv6 address in brackets."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Returns whether only this machine can reach `host`. Among names only `localhost` counts, because others may
    resolve to anything.
    """
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def hide_passwords(text: str) -> str:
    """Returns `text` with `***` in place of the password of every URL in it, such as `sftp://ada:secret@host/path`."""
    # Up to the last @, because people do not escape an @ or a / in their passwords.
    return re.sub(r"(://[^\s/:]*:)\S*@", r"\1***@", text)


def interleave_families(found: Sequence[AddressInfo]) -> list[AddressInfo]:
    """Reorders a host's addresses so that IPv6 and IPv4 alternate, starting with the family of the first (RFC 8305 §4).
    One family may be unreachable as a whole.
    """
    preferred = [each for each in found if each[0] == found[0][0]]
    others = [each for each in found if each[0] != found[0][0]]
    return [each for each in chain.from_iterable(zip_longest(preferred, others)) if each is not None]


def host_of(address: str) -> str:
    """Returns the host by which rate limits identify the client at `address` (`host:port`). For IPv4 that is the IP
    address. For IPv6 it is the /64 network, because a single machine usually owns that whole network.
    """
    host = address.rpartition(":")[0] or address
    if not host.startswith("["):
        return host
    try:
        ip = ipaddress.IPv6Address(host.strip("[]"))
    except ValueError:
        return host
    return str(ip.ipv4_mapped or ipaddress.IPv6Network((int(ip), 64), strict=False))
