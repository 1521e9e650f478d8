"""Large records are sealed without an intermediate copy."""

import pytest

from raftcache.statemachine.model.layout import LARGE_RECORD_BYTES, seal, seal_large


@pytest.mark.parametrize("size", [0, 1, LARGE_RECORD_BYTES - 1, LARGE_RECORD_BYTES, 1 << 20])
def test_both_ways_of_sealing_give_the_same_record(size: int) -> None:
    """The checksum covers key, head and value alike."""
    assert seal(b"key", b"head" + b"v" * size) == seal_large(b"key", head=b"head", value=b"v" * size)
