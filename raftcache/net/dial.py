"""Opens TCP connections to names that may have several addresses, some of them dead (RFC 8305, "happy eyeballs").

asyncio can do this by itself, but uvloop cannot; both accept a socket that is already connected. So this module resolves
the name, and aiohappyeyeballs races the addresses.
"""

import asyncio
import contextlib
import socket
import threading
from collections import deque
from collections.abc import Sequence

from raftcache.net.addresses import ATTEMPT_DELAY_SECONDS, AddressInfo, interleave_families


async def dial(loop: asyncio.AbstractEventLoop, host: str, port: int, *, failed_before: int = 0) -> socket.socket:
    """Returns a non-blocking socket that is connected to whichever address of `host` accepts first.

    `failed_before` is the number of consecutive failed attempts, and rotates the address that is tried first. That is
    needed because a hung process, or a proxy without a backend, accepts connections like a healthy one.

    Raises: `OSError` if the name cannot be resolved or no address accepts.
    """
    import aiohappyeyeballs  # Not at the top, so that importing the client does not pay for it.

    addresses = deque(interleave_families(await _resolve(loop, host, port)))
    addresses.rotate(-failed_before)
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    cancellations = task.cancelling()
    try:
        # The families alternate already. If the library reordered them, it could undo the rotation.
        connected = await aiohappyeyeballs.start_connection(
            addresses, happy_eyeballs_delay=ATTEMPT_DELAY_SECONDS, interleave=0, loop=loop
        )
    except RuntimeError as error:
        # uvloop may take a new descriptor for that of a closed transport (MagicStack/uvloop#653).
        raise OSError(str(error)) from error
    if task.cancelling() > cancellations:
        # The library swallows a cancellation that arrives while it waits for the losing attempts to end.
        connected.close()
        raise asyncio.CancelledError
    return connected


def require_open(writer: asyncio.StreamWriter) -> None:
    """Raises `ConnectionResetError` if the writer's connection is lost.

    Call it before using a writer after an `await`: on a lost connection uvloop raises `RuntimeError`, where asyncio
    does nothing.
    """
    if writer.is_closing():
        raise ConnectionResetError("the connection was lost")


async def _resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> Sequence[AddressInfo]:
    """Returns the addresses of `host`. A name is resolved in a daemon thread of its own. Raises: `OSError`."""
    try:
        # A numeric address needs no thread.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found: asyncio.Future[Sequence[AddressInfo]] = loop.create_future()
    # A resolver may hang for half a minute. In the loop's small thread pool, other names would queue behind it, and the
    # process could not exit until all lookups had ended.
    lookup = threading.Thread(target=_look_up, args=(loop, found, host, port), name="raftcache-resolve", daemon=True)
    try:
        lookup.start()
    except RuntimeError as error:
        raise OSError(f"{host} cannot be looked up: {error}") from error  # the system has no thread left
    return await found


def _look_up(
    loop: asyncio.AbstractEventLoop, found: asyncio.Future[Sequence[AddressInfo]], host: str, port: int
) -> None:
    """Resolves `host` in the calling thread, and completes `found` on its event loop."""
    result: Sequence[AddressInfo] | Exception
    try:
        result = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        result = error
    with contextlib.suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(_set_result, found, result)


def _set_result(found: asyncio.Future[Sequence[AddressInfo]], result: Sequence[AddressInfo] | Exception) -> None:
    """Completes the future `found` with the addresses or the error of a DNS lookup, unless its waiter has given up."""
    if found.done():
        return  # nobody waits any more
    if isinstance(result, Exception):
        found.set_exception(result)
    else:
        found.set_result(result)
