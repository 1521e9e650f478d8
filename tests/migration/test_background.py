"""The thread that sends a batch while the next one is prepared."""

import threading

import pytest

from raftcache.migration.keys.background import BackgroundCall


def test_calls_overlap_with_the_caller_but_not_with_each_other() -> None:
    """A call may itself use code that waits for the background."""
    background, prepared, events = BackgroundCall(), threading.Event(), list[str]()

    def first() -> None:
        background.wait()
        prepared.wait()
        events.append("first")

    background.start(first)
    prepared.set()
    background.start(lambda: events.append("second"))
    background.wait()
    assert ["first", "second"] == events


def test_an_error_keeps_the_next_call_from_running() -> None:
    """A later batch must not be applied after a gap."""
    background, events = BackgroundCall(), list[str]()
    background.start(lambda: events.remove("absent"))
    with pytest.raises(ValueError):
        background.start(lambda: events.append("next"))
    background.wait()
    assert [] == events
