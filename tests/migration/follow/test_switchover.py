"""When a follower may end, with a clock that the test sets."""

import signal
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.migration.follow import switchover as switchover_module
from raftcache.migration.follow.switchover import QUIET_NS, SAME_SIGNAL_NS, STOP_WAIT_NS, Switchover
from raftcache.toolkit.exits import CliError, ExitCode

START_NS = 1000 * NS_PER_SECOND


@dataclass
class Clock:
    now_ns: int = START_NS


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(switchover_module, "_now_ns", lambda: clock.now_ns)
    return clock


@pytest.fixture
def switchover(clock: Clock) -> Iterator[Switchover]:
    """A switchover that has its first copy, and receives signals, even if the tests run under nohup."""
    switchover, previous = Switchover("Redis"), signal.signal(signal.SIGHUP, signal.SIG_DFL)
    switchover.has_copy = True
    with switchover.on_signals():
        yield switchover
    signal.signal(signal.SIGHUP, previous)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_it_is_due_when_the_writes_before_the_signal_are_applied(switchover: Switchover, number: int) -> None:
    """Without a signal it is never due."""
    assert not switchover.is_due(2 * START_NS)
    signal.raise_signal(number)
    assert [False, True] == [switchover.is_due(START_NS - 1), switchover.is_due(START_NS)]


@pytest.mark.parametrize("written_ns", [START_NS - 1, START_NS + STOP_WAIT_NS])
def test_the_source_must_have_been_quiet_after_its_latest_write(switchover: Switchover, written_ns: int) -> None:
    """The write may come before or after the signal."""
    signal.raise_signal(signal.SIGTERM)
    switchover.note_write(written_ns, "SET key")
    assert [False, True] == [switchover.is_due(written_ns + QUIET_NS + step) for step in (-1, 0)]


def test_writers_that_go_on_cause_one_warning_and_then_an_error(
    switchover: Switchover, capsys: pytest.CaptureFixture[str]
) -> None:
    """Both name a write."""
    signal.raise_signal(signal.SIGTERM)
    for by_ns in range(START_NS, START_NS + STOP_WAIT_NS + 1, QUIET_NS // 2):
        switchover.note_write(by_ns, "SET key")
        assert not switchover.is_due(by_ns)
    assert 1 == capsys.readouterr().err.count("Redis is still receiving writes, such as SET key")
    switchover.note_write(START_NS + STOP_WAIT_NS + 1, "DEL key")
    with pytest.raises(CliError, match="such as DEL key"):
        switchover.is_due(2 * START_NS)


def test_a_second_signal_aborts_unless_it_comes_at_once(switchover: Switchover, clock: Clock) -> None:
    """A wrapper may deliver one signal twice."""
    signal.raise_signal(signal.SIGTERM)
    clock.now_ns += SAME_SIGNAL_NS
    signal.raise_signal(signal.SIGTERM)
    clock.now_ns += 1
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGTERM)


def test_a_signal_during_the_first_copy_aborts(switchover: Switchover) -> None:
    """There is nothing to switch to yet."""
    switchover.has_copy = False
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGTERM)


def test_a_silent_server_ends_the_wait_only_after_the_signal(switchover: Switchover, clock: Clock) -> None:
    """The time counts from the signal or from the server's last response, whichever is later."""
    switchover.check_silence("Redis", 0)
    signal.raise_signal(signal.SIGTERM)
    switchover.check_silence("Redis", 0)
    clock.now_ns += STOP_WAIT_NS + 1
    switchover.check_silence("Redis", START_NS + 1)
    with pytest.raises(CliError, match="Redis does not respond") as raised:
        switchover.check_silence("Redis", START_NS)
    assert ExitCode.UNAVAILABLE == raised.value.code
