"""The retries of `AdminClient`."""

from types import SimpleNamespace

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import Unavailable
from raftcache.toolkit import admin_client
from raftcache.toolkit.target import Target


def test_a_short_timeout_does_not_hide_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    """An attempt after the deadline would blame the endpoint, which has responded every time."""
    pauses: list[float] = []
    clock = SimpleNamespace(monotonic_ns=lambda: int(sum(pauses) * NS_PER_SECOND))
    monkeypatch.setattr(admin_client, "SystemClock", lambda: clock)
    monkeypatch.setattr(admin_client, "time", SimpleNamespace(sleep=pauses.append))

    with admin_client.AdminClient(Target(("127.0.0.1:9",), "the test", timeout=3)) as admin:

        def join() -> None:
            raise Unavailable("this is no peer port" if admin.seconds_left else "no connection in time")

        with pytest.raises(Unavailable, match="no peer port"):
            admin.retry_during_startup(join)
    assert pauses
