"""`host:port`, as people write it: one rule for settings, commands, the directory and the log.

An IPv6 address stands in brackets (RFC 3986 §3.2.2). Names are not looked up here.
"""

from collections.abc import Sequence
from itertools import chain, zip_longest
from typing import Any, TypeAlias

PORT_MAX = 65_535
ATTEMPT_DELAY_SECONDS = 0.25
"""How long a connection to one address of a name may take before the next is tried as well (RFC 8305 §8)."""

AddressInfo: TypeAlias = tuple[int, int, int, str, Any]
"""One address of a name, as `socket.getaddrinfo` returns it."""


def parse_address(text: str, *, port_min: int = 0, example_port: int = 7400) -> tuple[str, int]:
    """Host and port of `host:port` or `[v6]:port`. Port 0 is for those who listen (any free port); who dials asks for 1 or more.

    Raises: `ValueError` with what is wrong, as the end of a sentence that begins with the address.
    """
    if "://" in text:
        raise ValueError("is a URL; write only host:port")
    if "," in text:
        raise ValueError("is a list; write one host:port")
    host, colon, port = text.rpartition(":")
    if not colon or not host:
        raise ValueError(f'is not host:port; write "127.0.0.1:{example_port}" or "[::1]:{example_port}"')
    if not (port.isascii() and port.isdigit()) or not port_min <= int(port) <= PORT_MAX:
        raise ValueError(f"has the bad port {port!r}; allowed are {port_min} to {PORT_MAX}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f'has an IPv6 address without brackets; write "[::1]:{example_port}"')
    if not host or any(character.isspace() or character in "/[]" for character in host):
        raise ValueError(f"has the bad host {host!r}")
    return host, int(port)


def format_address(address: tuple[str, int]) -> str:
    """The inverse of `parse_address`."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def interleave_families(found: Sequence[AddressInfo]) -> list[AddressInfo]:
    """The two families by turns, the preferred one first (RFC 8305 §4): one of them may lead nowhere as a whole."""
    preferred = [each for each in found if each[0] == found[0][0]]
    others = [each for each in found if each[0] != found[0][0]]
    return [each for each in chain.from_iterable(zip_longest(preferred, others)) if each is not None]
