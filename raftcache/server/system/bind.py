"""What an operator is told where the node cannot listen."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftcache.errors import ConfigError
from raftcache.net.addresses import parse_address

T = TypeVar("T")


async def bind_listener(setting: str, address: str, start: Callable[[str, int], Awaitable[T]]) -> T:
    """What `start` returns for the host and port of `address`. Raises: `ConfigError` with the setting where it raises `OSError`."""
    try:
        return await start(*parse_address(address))
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {address} ({setting}): {error.strerror}. Is the port in use by another process?",
            metadata={"setting": setting},
        ) from error
