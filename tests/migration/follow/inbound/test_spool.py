"""The queue on disk that holds the replication stream."""

import os
import shutil
from io import BufferedReader
from random import Random

import pytest

from raftcache.migration.follow.inbound.spool import Spool
from raftcache.migration.temporary_files import RESERVE_BYTES_MAX
from raftcache.toolkit.exits import CliError


def test_bytes_come_out_in_order_and_their_space_is_freed() -> None:
    """The reader catches up many times, and the files hold little more than its backlog."""
    random, waiting, spool = Random(1), b"", Spool()
    with BufferedReader(spool, 64) as reader:
        for _ in range(500):
            waiting += (data := random.randbytes(random.randrange(300)))
            spool.append(data)
            size = random.choice((len(waiting), random.randint(0, len(waiting))))
            assert waiting[:size] == reader.read(size)
            waiting = waiting[size:]
        assert sum(os.fstat(file.fileno()).st_size for file in (spool._reading, spool._writing)) < 3000


def test_it_stops_before_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other programs may need that disk, Redis among them."""
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (1 << 40, 0, RESERVE_BYTES_MAX + 5))
    with Spool() as spool:
        spool.append(bytes(5))
        with pytest.raises(CliError, match="has only 256MiB left") as raised:
            spool.append(bytes(6))
    assert "TMPDIR" in raised.value.hint
