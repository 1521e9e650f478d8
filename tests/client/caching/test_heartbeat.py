"""The thread that renews the claims of `@cached` reports its failures."""

from contextlib import closing

import pytest

from raftcache import Client, ops
from raftcache.client.caching import heartbeat


def test_failed_heartbeats_are_logged_once_per_batch(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A batch returns the errors of its operations instead of raising them."""
    monkeypatch.setattr(heartbeat, "TIMEOUT_SECONDS", 0.01)
    with closing(Client("127.0.0.1:1", sessions=False)) as client:
        driver = client._driver
        heartbeat._send_due(driver, [heartbeat.ClaimHeartbeat(driver.core, ops.touch(key, 5)) for key in "ab"], 0)
    assert 1 == caplog.text.count("a heartbeat could not be sent")
