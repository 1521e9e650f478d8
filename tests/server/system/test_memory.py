"""The memory limit, from files laid out as the kernel's are, and the buffers that follow from it."""

import errno
import itertools
import mmap
from pathlib import Path
from unittest.mock import patch

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.config.load import load
from raftcache.config.quantities import GIB, MIB
from raftcache.config.settings import Config
from raftcache.config.validation import check
from raftcache.server.settings import fit_to_memory
from raftcache.server.system.garbage_collector import GarbageCollector
from raftcache.server.system.memory import MemoryMonitor
from tests.framework.fakes.clock import ManualClock

V1, V2 = "cgroup cgroup rw,memory", "cgroup2 cgroup2 rw,nsdelegate"
UNLIMITED = 9223372036854771712


def process(path: Path, cgroup: str, root: str, system: str, files: dict[str, object]) -> Path:
    """A process with 100 MiB of its own, and 900 MiB of mapped files."""
    pages = MIB // mmap.PAGESIZE
    files = {f"mount/{name}": text for name, text in files.items()} | {
        "statm": f"9999999 {1000 * pages} {900 * pages} 1 0 1 0",
        "cgroup": cgroup,
        "mountinfo": f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:9 {root} {path}/mount rw shared:4 - {system}",
    }
    for name, text in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(f"{text}\n")
    return path


LAYOUTS = {
    "2, container": ("0::/", "/", V2, {"memory.max": 300 * MIB, "memory.high": "max"}),
    "2, parent": ("0::/a/b", "/", V2, {"a/b/memory.max": "max", "a/memory.max": 300 * MIB}),
    "2, high": ("0::/a", "/", V2, {"a/memory.max": GIB, "a/memory.high": 300 * MIB}),
    "1, container": ("4:memory:/docker/x\n1:cpu:/\n0::/", "/docker/x", V1, {"memory.limit_in_bytes": 300 * MIB}),
    "1, parent": (
        "4:memory:/a/b",
        "/",
        V1,
        {"a/b/memory.limit_in_bytes": UNLIMITED, "a/memory.limit_in_bytes": 300 * MIB},
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_limit_is_the_least_of_setting_and_cgroups(tmp_path: Path, layout: str) -> None:
    """The limit is the smallest of the setting and the cgroups' limits, and mapped files do not count as used."""
    files = process(tmp_path, *LAYOUTS[layout])
    memories = [MemoryMonitor(setting, ManualClock(), files) for setting in (0, GIB, 256 * MIB)]
    found = [(each.limit_bytes // MIB, each.free_bytes() // MIB) for each in memories]
    assert [(300, 200), (300, 200), (256, 156)] == found


@pytest.mark.parametrize(("layout", "taken"), [("2, container", "anon"), ("1, container", "total_rss")])
def test_neighbours_count_and_the_page_cache_does_not(tmp_path: Path, layout: str, taken: str) -> None:
    """Other processes in the cgroup count as used memory within a second, and the page cache does not."""
    clock = ManualClock()
    memory = MemoryMonitor(0, clock, process(tmp_path, *LAYOUTS[layout]))
    (tmp_path / "mount/memory.stat").write_text(f"{taken} {250 * MIB}\nfile {50 * MIB}\ntotal_cache {50 * MIB}\n")
    clock.advance_ns(NS_PER_SECOND)
    assert 50 * MIB == memory.free_bytes()


def test_mapped_files_do_not_count_under_gvisor(tmp_path: Path) -> None:
    """Its statm has no count of file-backed pages, and its cgroups have no memory.stat."""
    files = process(tmp_path / "self", *LAYOUTS["1, container"])
    (files / "statm").write_text(f"9999999 {1000 * MIB // mmap.PAGESIZE} 0 0 0 0 0\n")
    (tmp_path / "meminfo").write_text("Cached:   921600 kB\nAnonPages:   102400 kB\nMapped:   921600 kB\n")
    assert 200 * MIB == MemoryMonitor(0, ManualClock(), files).free_bytes()


def test_files_that_are_missing_set_no_limit(tmp_path: Path) -> None:
    """Missing cgroup files, as in a sandbox, mean that there is no limit."""
    assert 256 * MIB == MemoryMonitor(256 * MIB, ManualClock(), tmp_path).free_bytes()


def test_shortage_of_descriptors_lifts_no_limit(tmp_path: Path) -> None:
    """The limit holds while the cgroup files cannot be opened, since a connection flood takes descriptors and memory."""
    clock = ManualClock()
    memory = MemoryMonitor(0, clock, process(tmp_path, *LAYOUTS["2, container"]))
    clock.advance_ns(NS_PER_SECOND)
    with patch("io.FileIO", side_effect=OSError(errno.EMFILE, "too many")):
        assert (200 * MIB, 300 * MIB) == (memory.free_bytes(), memory.limit_bytes)
    assert 200 * MIB == memory.free_bytes()


def test_allocations_of_this_process_are_seen() -> None:
    """The kernel's real files show an allocation by this process."""
    memory = MemoryMonitor(0, ManualClock())
    before = memory.free_bytes()
    with mmap.mmap(-1, 64 * MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE):
        assert memory.free_bytes() < before - 32 * MIB


def test_only_defaults_shrink_and_the_rules_still_hold() -> None:
    """With little memory only default settings shrink, and they stay valid; from 4 GiB on none shrinks."""
    assert load(flags={"limits.memory_bytes_max": "4GiB"}) == fit_to_memory(Config(), 4 * GIB)
    small = fit_to_memory(load(flags={"storage.memtable_bytes": "40MiB"}), 256 * MIB)
    assert (40 * MIB, 32 * MIB) == (small.storage.memtable_bytes, small.limits.in_flight_bytes_max)
    check(small)
    assert 64 * MIB == fit_to_memory(load(flags={"storage.memtable_bytes": "1GiB"}), 256 * MIB).storage.memtable_bytes
    check(fit_to_memory(load(flags={"limits.batch_reply_bytes_max": "64MiB"}), 256 * MIB))


@pytest.mark.parametrize(("memory_mib", "value_mib"), [(256, 4), (500, 7), (1024, 16), (1900, 16)])
def test_values_shrink_only_below_one_gibibyte(memory_mib: int, value_mib: int) -> None:
    """Requests shrink with them, but frames do not, so that a small node can follow a large one."""
    limits = fit_to_memory(Config(), memory_mib * MIB).limits
    assert (value_mib * MIB, (value_mib + 1) * MIB) == (limits.value_bytes_max, limits.batch_bytes_max)
    assert Config().limits.frame_bytes_max == limits.frame_bytes_max


def test_memory_for_requests_holds_two_of_the_largest_responses() -> None:
    """The operator who allows larger responses changes only that setting."""
    config = load(flags={"limits.batch_reply_bytes_max": "1GiB"})
    assert 2 * GIB == fit_to_memory(config, 8 * GIB).limits.in_flight_bytes_max


def test_lowered_memory_for_requests_holds() -> None:
    """It would otherwise be raised again, without a word, to hold two Redis calls of the default size."""
    limits = fit_to_memory(load(flags={"limits.in_flight_bytes_max": "64MiB"}), 8 * GIB).limits
    assert (64 * MIB, 32 * MIB) == (limits.in_flight_bytes_max, limits.redis_call_bytes_max)


def test_a_raised_limit_admits_no_call_that_would_exhaust_the_memory() -> None:
    """The memory for requests rises with these limits, so it would otherwise bound nothing."""
    config = load(flags={"limits.batch_reply_bytes_max": "1GiB", "limits.redis_call_bytes_max": "4GiB"})
    limits = fit_to_memory(config, 512 * MIB).limits
    assert (64 * MIB, 64 * MIB) == (limits.batch_reply_bytes_max, limits.redis_call_bytes_max)
    assert 128 * MIB == limits.in_flight_bytes_max


@pytest.mark.parametrize(
    ("limit_mib", "cost_ms", "seconds"),
    [(300, 0, [10, 20, 30, 40]), (300, 20, [10, 30]), (300, 30, [10]), (150, 30, [10, 40])],
)
def test_garbage_is_collected_as_often_as_its_cost_allows(
    tmp_path: Path, limit_mib: int, cost_ms: int, seconds: list[int]
) -> None:
    """A costly collection is repeated later, unless memory is short. Each returns the free memory to the kernel."""
    clock, cpu_ns, collected = ManualClock(), itertools.count(0, cost_ms * 1_000_000), []
    memory = MemoryMonitor(limit_mib * MIB, clock, process(tmp_path, *LAYOUTS["2, container"]))
    collector = GarbageCollector(memory, clock, cpu_ns.__next__)
    with patch("gc.collect") as collect, patch("ctypes.CDLL") as libc:
        for second in range(1, 41):
            clock.advance_ns(NS_PER_SECOND)
            collector.maybe_collect()
            collected += [second] * (collect.call_count - len(collected))
    assert (seconds, len(seconds)) == (collected, libc().malloc_trim.call_count)


@pytest.mark.parametrize(("surge_seconds", "second_at"), [(30, 40), (999, 210)])
def test_no_garbage_is_collected_during_a_large_call(tmp_path: Path, surge_seconds: int, second_at: int) -> None:
    """The collection would visit all its objects in one turn. Objects that stay hold it up only for a while."""
    clock, second = ManualClock(), 0
    memory = MemoryMonitor(300 * MIB, clock, process(tmp_path, *LAYOUTS["2, container"]))
    collector = GarbageCollector(memory, clock, lambda: 0)
    blocks = patch("sys.getallocatedblocks", lambda: 600_000 * (10 < second <= surge_seconds))
    with blocks, patch("gc.collect") as collect, patch("ctypes.CDLL"):
        while collect.call_count < 2:
            second += 1
            clock.advance_ns(NS_PER_SECOND)
            collector.maybe_collect()
    assert second_at == second


@pytest.mark.parametrize(("is_garbage", "milliseconds"), [(True, [500]), (False, [500, 2000, 3500])])
def test_garbage_is_collected_before_writes_are_rejected(
    tmp_path: Path, is_garbage: bool, milliseconds: list[int]
) -> None:
    """The engine never sees a shortage that a collection ends. If memory is really full, collections stay rare."""
    clock, cpu_ns, collected, seen = ManualClock(), itertools.count(0, 30_000_000), [], []
    memory = MemoryMonitor(400 * MIB, clock, process(tmp_path, *LAYOUTS["2, container"]))
    collector, reserve = GarbageCollector(memory, clock, cpu_ns.__next__), memory.limit_bytes // 4
    with patch("gc.collect") as collect, patch("ctypes.CDLL"):
        memory.free_bytes = lambda: 2 * reserve if now < 500 or (is_garbage and collect.called) else reserve - 1
        for now in range(100, 4000, 100):
            clock.advance_ns(NS_PER_SECOND // 10)
            seen.append(collector.free_bytes())
            collected += [now] * (collect.call_count - len(collected))
    assert (milliseconds, is_garbage) == (collected, min(seen) >= reserve)
