"""TCP connections to names that may have several addresses, of which some may be dead: RFC 8305, "happy eyeballs".

asyncio can do it for itself, and uvloop cannot; both take a socket that is connected already.
"""

import asyncio
import contextlib
import socket
import threading
from collections import deque
from collections.abc import Sequence

from raftcache.net.addresses import ATTEMPT_DELAY_SECONDS, AddressInfo, interleave_families


async def dial(loop: asyncio.AbstractEventLoop, host: str, port: int, *, failed_before: int = 0) -> socket.socket:
    """A socket that is connected to whichever address of `host` answers first. Raises: `OSError`, of each address.

    `failed_before`: how many attempts in a row have come to nothing, perhaps after they were connected. A process that hangs, and a proxy
    with nobody behind it, take connections as well as anybody; so each attempt begins with another address.
    """
    waiting = deque(interleave_families(await _resolve(loop, host, port)))
    waiting.rotate(-failed_before)
    if len(waiting) == 1:
        return await _connect(loop, waiting[0])
    running: set[asyncio.Task[socket.socket]] = set()
    connected: list[socket.socket] = []
    failures: list[str] = []
    try:
        while not connected and (waiting or running):
            if waiting:
                # Not in a TaskGroup, which would wait for the slow ones. They are named, held here, and ended below.
                running.add(loop.create_task(_connect(loop, waiting.popleft()), name=f"raftcache-connect {host}"))
            timeout = ATTEMPT_DELAY_SECONDS if waiting else None
            done, running = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            connected += [task.result() for task in done if task.exception() is None]
            failures += [str(error) for task in done if (error := task.exception()) is not None]
    finally:
        for task in running:
            task.add_done_callback(_close_late)
            task.cancel()
    if not connected:
        raise OSError("; ".join(failures))
    for late in connected[1:]:
        late.close()
    return connected[0]


def require_open(writer: asyncio.StreamWriter) -> None:
    """Before a writer is used after any `await`: once the connection is lost, uvloop raises `RuntimeError` where asyncio does nothing.

    Raises: `ConnectionResetError`.
    """
    if writer.is_closing():
        raise ConnectionResetError("the connection was lost")


async def _resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> Sequence[AddressInfo]:
    try:
        # What is an address already needs no thread to look it up.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found: asyncio.Future[Sequence[AddressInfo]] = loop.create_future()
    # A resolver that hangs does so for half a minute. In the loop's few threads other names would wait behind this one, and the end
    # of the process behind all that were ever asked for.
    lookup = threading.Thread(target=_look_up, args=(loop, found, host, port), name="raftcache-resolve", daemon=True)
    try:
        lookup.start()
    except RuntimeError as error:
        raise OSError(f"{host} cannot be looked up: {error}") from error  # the system has no thread left
    return await found


def _look_up(
    loop: asyncio.AbstractEventLoop, found: asyncio.Future[Sequence[AddressInfo]], host: str, port: int
) -> None:
    result: Sequence[AddressInfo] | Exception
    try:
        result = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        result = error
    with contextlib.suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(_set_result, found, result)


def _set_result(found: asyncio.Future[Sequence[AddressInfo]], result: Sequence[AddressInfo] | Exception) -> None:
    if found.done():
        return  # nobody waits any more
    if isinstance(result, Exception):
        found.set_exception(result)
    else:
        found.set_result(result)


async def _connect(loop: asyncio.AbstractEventLoop, resolved: AddressInfo) -> socket.socket:
    family, kind, protocol, _, address = resolved
    found = socket.socket(family, kind, protocol)
    try:
        found.setblocking(False)
        await loop.sock_connect(found, address)
    except BaseException:
        found.close()
        raise
    return found


def _close_late(task: asyncio.Task[socket.socket]) -> None:
    """Who was too late, and connected all the same."""
    if not task.cancelled() and task.exception() is None:
        task.result().close()
