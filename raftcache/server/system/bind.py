"""Turns a failure to listen into an error that tells the operator which setting to change."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftcache.errors import ConfigError
from raftcache.net.addresses import parse_address

T = TypeVar("T")


async def bind_listener(setting: str, address: str, start: Callable[[str, int], Awaitable[T]]) -> T:
    """Calls `start` with the host and port of `address`. An `OSError` becomes a `ConfigError` that names `setting`."""
    try:
        return await start(*parse_address(address))
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {address} ({setting}): {error.strerror}. Is the port in use by another process?",
            metadata={"setting": setting},
        ) from error
