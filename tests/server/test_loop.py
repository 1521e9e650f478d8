"""The threads beside the event loop, and how long a shutdown waits for them."""

import asyncio
import threading

import pytest

from raftcache.server import loop
from raftcache.server.loop import LoopScheduler

TIMEOUT_SECONDS = 60
"""A deadlock is an error, and not for ever."""


async def test_a_sync_does_not_wait_for_the_segment_made_ahead() -> None:
    """A sync does not wait for the preallocation of the next segment, which takes a dozen syncs of its own."""
    errors: list[BaseException] = []
    scheduler = LoopScheduler(asyncio.get_running_loop(), errors.append)
    synced, filled = threading.Event(), asyncio.Event()

    def fill() -> None:
        assert synced.wait(TIMEOUT_SECONDS)

    scheduler.run_blocking(fill, filled.set)
    scheduler.run_blocking(synced.set, lambda: None)
    async with asyncio.timeout(2 * TIMEOUT_SECONDS):
        await filled.wait()
    scheduler.close()
    assert [] == errors


async def test_a_disk_that_hangs_does_not_hold_up_the_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    """`wait` reports that it gave up on a hung disk, upon which a node exits."""
    monkeypatch.setattr(loop, "HANG_SECONDS_MAX", 0.01)
    errors: list[BaseException] = []
    scheduler = LoopScheduler(asyncio.get_running_loop(), errors.append)
    responses = threading.Event()

    def hang() -> None:
        responses.wait(TIMEOUT_SECONDS)

    scheduler.run_blocking(hang, lambda: None)
    scheduler.wait()
    responses.set()
    scheduler.close()
    assert [TimeoutError] == [type(error) for error in errors]
