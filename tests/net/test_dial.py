"""Dialing a name with several addresses: their order, the errors, and cancellation."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from raftcache.net import dial

V4 = ("192.0.2.1", "192.0.2.2", "192.0.2.3")


def fake_network(
    monkeypatch: pytest.MonkeyPatch, connect: Callable[[socket.socket, tuple[str, int]], Awaitable[None]]
) -> asyncio.AbstractEventLoop:
    """Resolves every name to the addresses `V4`, and connects by `connect`. Returns the running loop."""

    async def resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in V4]

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(dial, "_resolve", resolve)
    monkeypatch.setattr(loop, "sock_connect", connect)
    return loop


@pytest.mark.parametrize("failed_before", range(4))
async def test_each_failure_moves_the_first_attempt_to_the_next_address(
    monkeypatch: pytest.MonkeyPatch, failed_before: int
) -> None:
    """All addresses are tried, starting one further for each earlier failure, and the error names each of them."""
    tried: list[str] = []

    async def connect(sock: socket.socket, address: tuple[str, int]) -> None:
        tried.append(address[0])
        raise OSError(f"no route to {address[0]}")

    with pytest.raises(OSError, match="no route") as raised:
        await dial.dial(fake_network(monkeypatch, connect), "several.test", 1, failed_before=failed_before)
    first = failed_before % len(V4)
    assert [*V4[first:], *V4[:first]] == tried
    assert all(address in str(raised.value) for address in V4)


async def test_a_cancellation_while_the_losing_attempts_end_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A caller that is cancelled just after one address has won gets no connection, and no socket stays open."""
    sockets: list[socket.socket] = []

    async def connect(sock: socket.socket, address: tuple[str, int]) -> None:
        sockets.append(sock)
        if address[0] == V4[0]:
            try:
                await asyncio.Event().wait()
            finally:
                dialing.cancel()

    monkeypatch.setattr(dial, "ATTEMPT_DELAY_SECONDS", 0.001)
    loop = fake_network(monkeypatch, connect)
    dialing = loop.create_task(dial.dial(loop, "several.test", 1))
    with pytest.raises(asyncio.CancelledError):
        await dialing
    assert {-1} == {each.fileno() for each in sockets}


async def test_the_rotation_holds_across_address_families(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rotated addresses are not interleaved a second time."""
    tried: list[str] = []

    async def resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> list[Any]:
        v4 = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in V4]
        # The other family is one that every machine has, which IPv6 is not.
        return [*v4, (socket.AF_UNIX, socket.SOCK_STREAM, 0, "", ("other", port))]

    async def connect(sock: socket.socket, address: tuple[str, int]) -> None:
        tried.append(address[0])
        raise OSError("no route")

    loop = fake_network(monkeypatch, connect)
    monkeypatch.setattr(dial, "_resolve", resolve)
    with pytest.raises(OSError, match="no route"):
        await dial.dial(loop, "several.test", 1, failed_before=2)
    assert [V4[1], V4[2], V4[0], "other"] == tried


async def test_a_task_that_was_cancelled_earlier_can_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cleanup after a cancellation may need a connection, for example to release a lock."""

    async def connect(sock: socket.socket, address: tuple[str, int]) -> None:
        pass

    async def clean_up() -> socket.socket:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return await dial.dial(loop, "several.test", 1)

    loop = fake_network(monkeypatch, connect)
    task = loop.create_task(clean_up())
    await asyncio.wait([task])
    assert not task.cancelled()
    task.result().close()


async def test_a_runtime_error_of_the_event_loop_is_a_failed_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Callers retry only after an `OSError`, and uvloop may raise `RuntimeError` (MagicStack/uvloop#653)."""

    async def connect(sock: socket.socket, address: tuple[str, int]) -> None:
        raise RuntimeError("File descriptor 9 is used by transport")

    with pytest.raises(OSError, match="used by transport"):
        await dial.dial(fake_network(monkeypatch, connect), "several.test", 1)
