"""The prefetcher bounds what the disk has to read, and wakes work when its pages are there."""

from raftcache.storage.fs.prefetch import BYTES_IN_FLIGHT_MAX, Prefetcher
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import Scheduler


class RecordingFile:
    """A `PrefetchedFile` that lists the offsets of its reads."""

    path = "file"

    def __init__(self) -> None:
        self.started: list[int] = []
        self.finished: list[int] = []

    def start_read(self, offset: int, size: int) -> None:
        self.started.append(offset)

    def finish_read(self, offset: int, size: int) -> None:
        self.finished.append(offset)


def test_large_values_that_two_clients_need_are_read_once_and_a_few_at_a_time() -> None:
    """A log sync waits behind the reads in flight."""
    scheduler, file, woken, size = Scheduler(), RecordingFile(), [], BYTES_IN_FLIGHT_MAX // 2
    prefetcher = Prefetcher(ManualClock(), scheduler.call_soon, scheduler.run_blocking, lambda: 0)
    offsets = list(range(0, 7 * size, size))
    for _ in range(2):
        for offset in offsets:
            prefetcher.request(file, offset, size)
        prefetcher.wait(lambda: woken.append(sorted(file.finished)))
    while scheduler.step():
        assert len(file.started) - len(file.finished) <= 2
    assert (offsets, [offsets, offsets]) == (file.started, woken)


def test_cold_read_does_not_wait_for_the_repair_that_an_earlier_read_gave_up_on() -> None:
    """A read of a lost record asks for a repair, and then fails instead of waiting."""
    scheduler, woken = Scheduler(), []
    prefetcher = Prefetcher(ManualClock(), scheduler.call_soon, scheduler.run_blocking, lambda: 0)
    prefetcher.delay_next_wait()
    prefetcher.request(RecordingFile(), 0, 4096)
    prefetcher.wait(lambda: woken.append("cold"))
    prefetcher.delay_next_wait()
    prefetcher.wait(lambda: woken.append("damaged"))
    while scheduler.step():
        pass
    assert ["cold"] == woken

    prefetcher.wake_delayed()
    scheduler.step()
    assert ["cold", "damaged"] == woken
