"""The servers that cannot be followed because of their version, and what the link acknowledges."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftcache.migration.follow.inbound.replication import ReplicationLink, check_source
from raftcache.toolkit.exits import CliError


def check(version: str, **more: str) -> None:
    info = {"role": "master", "master_repl_offset": "0", "server_time_usec": "0", "redis_version": version, **more}
    check_source(SimpleNamespace(info=lambda *_: info, is_cluster_node=lambda _: False))


def test_redis_6_is_rejected() -> None:
    """Its TTLs would start when the follower applies them."""
    check("7.0.0")
    with pytest.raises(CliError, match="replicates TTLs as durations"):
        check("6.2.14")


@pytest.mark.parametrize(("faulty", "fixed"), [("7.4.0", "7.4.7"), ("8.0.2", "8.2.0")])
def test_a_redis_that_replicates_without_the_ttls_of_fields_is_rejected(faulty: str, fixed: str) -> None:
    """That matters only if it has such TTLs, and has run the command."""
    fields, command = {"db0": "keys=1,expires=0,subexpiry=1"}, {"cmdstat_hincrbyfloat": "calls=1"}
    check(fixed, **fields, **command)
    check(faulty, **fields)
    check(faulty, **command, db0="keys=1,expires=1,subexpiry=0")
    with pytest.raises(CliError, match="HINCRBYFLOAT"):
        check(faulty, **fields, **command)


def test_the_writes_in_a_snapshot_are_acknowledged_only_once_it_is_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise WAIT would count the follower for them while it is still loading."""
    sent: list[bytes] = []
    with closing(ReplicationLink(Mock())) as link:
        monkeypatch.setattr(link, "_send", lambda *words: sent.append(b" ".join(words)))
        link.source_offset = link._start_offset = link._received_offset = 500
        for link.committed_offset in (None, 500):
            link._acknowledge()
    assert [b"REPLCONF ACK 0", b"REPLCONF ACK 501"] == sent


def test_an_empty_line_behind_the_snapshot_is_not_part_of_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redis' offsets do not count it. Later, the same byte belongs to a command."""
    with closing(ReplicationLink(Mock())) as link:
        link._socket = Mock(recv=Mock(side_effect=[b"\n", b"*1\r", b"\n$4\r\nPING\r\n", b""]))
        monkeypatch.setattr(link, "_ask_position", lambda: None)
        link._receive_until_broken()
        assert ([b"PING"], 14) == (link._read_command(), link._received_offset)
