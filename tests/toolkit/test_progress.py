"""The rate limit, the bar and the threads of long transfers."""

import io
import sys
import threading
from itertools import count
from types import SimpleNamespace

import pytest

from raftcache.toolkit.progress import TransferProgress


def test_a_transfer_waits_for_its_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transfer keeps to its rate, and after a long pause catches up by only a quarter of a second."""
    times, pauses = iter([0, 0, 1, 100]), []
    clock = SimpleNamespace(monotonic_ns=lambda: next(times) * 10**9)
    monkeypatch.setattr("raftcache.toolkit.progress.SystemClock", lambda: clock)
    progress = TransferProgress("", 3, bytes_per_second=50)
    monkeypatch.setattr(progress, "pause", pauses.append)
    for _ in range(3):
        progress.advance(records=1, size=100)
    assert [2, 3, 1.75] == pauses


def test_a_terminal_gets_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a terminal, a progress bar is drawn on standard error."""
    monkeypatch.setattr(sys, "stderr", terminal := io.StringIO())
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    progress = TransferProgress("saving", 4)
    progress.run([lambda: progress.advance(records=1)], threads=1)
    assert "25%" in terminal.getvalue()


def test_a_log_gets_the_progress_and_the_time_left(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Half of the records are skipped in the first second, as in a resumed restore. The estimate soon ignores that."""
    clock = SimpleNamespace(monotonic_ns=count(step=10**9).__next__)
    monkeypatch.setattr("raftcache.toolkit.progress.SystemClock", lambda: clock)
    progress = TransferProgress("restoring", 1000)
    for records in [500, *[1] * 39]:
        progress.advance(records=records)
    assert "restoring: 54%, about 7m left" == capsys.readouterr().err.splitlines()[-1]


def test_a_slow_report_of_the_percentage_holds_up_no_other_thread() -> None:
    """The first report returns only when the other thread has finished."""
    progress, is_reporting, has_finished = TransferProgress("", 100), threading.Event(), threading.Event()

    def report(_: int) -> None:
        is_reporting.set()
        assert has_finished.wait(10)

    def advance_meanwhile() -> None:
        assert is_reporting.wait(10)
        progress.advance(records=50)
        has_finished.set()

    progress.on_percent = report
    progress.run([lambda: progress.advance(records=1), advance_meanwhile], threads=2)


def test_the_first_error_stops_the_other_threads() -> None:
    """The first error stops the other threads, so it is reported at once."""
    progress = TransferProgress("", 1)
    with pytest.raises(ZeroDivisionError):
        progress.run([lambda: progress.pause(3600), lambda: 1 / 0], threads=2)
