"""The horizon of a hash. The tests of the Redis commands cover the rest of the class."""

import pytest

from raftcache.statemachine.collections.hash import Hash, update_field_times
from raftcache.statemachine.model.results import ValueType
from tests.framework.statemachine.collections import StoredCollection

pytestmark = pytest.mark.interpreted  # `StoredCollection` is a subclass of a compiled class.


def test_a_field_behind_the_horizon_stays_expired_at_an_earlier_time() -> None:
    """A replica's estimate of the shard time may be lower than that of the leader that has moved the horizon."""
    collection = StoredCollection(ValueType.HASH, 4096).open()
    fields = Hash(collection, 1000)
    fields.put(b"brief", b"1")
    fields.put(b"lasting", b"2")
    fields.expire(b"brief", left_ms=100, unix_ms=0)
    update_field_times(collection)
    assert b"1" == Hash(collection, 1050).get(b"brief")
    Hash(collection, 1200).remove_expired(0)
    assert (None, 1) == (Hash(collection, 1050).get(b"brief"), Hash(collection, 1050).length())
