"""Entries from a node of a newer release."""

from typing import Any

import pytest

from raftcache.client.model.ops import parse_entry
from raftcache.v1 import types_pb2


@pytest.mark.parametrize("number", [max(types_pb2.ValueType.values()) + 1, -1])
def test_a_type_of_a_newer_release_is_unknown(number: Any) -> None:
    """One such key must not fail a whole scan or watch, nor pass for a type that the client knows."""
    assert "unknown" == parse_entry(types_pb2.KeyEntry(key=b"k", type=number)).type
