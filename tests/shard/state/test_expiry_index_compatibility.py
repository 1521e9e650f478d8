"""Release 0.6 never gets a stored expiry index that it would misread, by a rollback or in a snapshot."""

import pytest

from raftcache.formats.feature_level import STRICT_EVICTIONS
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.replica_state import machine_of


@pytest.mark.parametrize("level", [STRICT_EVICTIONS - 1, STRICT_EVICTIONS])
def test_an_index_with_field_ttls_is_stored_as_complete_only_from_level_3(level: int) -> None:
    """That release looks for such a hash in another queue, and would not remove it. Other namespaces are not affected."""
    servers = RedisServers(1, kind="pinned", feature_level=level)
    node = servers.nodes[1]
    wire = servers.connect(node)
    wire.pipeline("HSET h f v", "HEXPIRE h 1000 FIELDS 1 f", "SELECT 1", "SET k v EX 1000")
    servers.nodes.tick(2)
    stored = machine_of(node).expiry_maintenance.prepare_flush()
    databases = wire.connection.client.services.databases.existing().values()
    assert [level == STRICT_EVICTIONS, True] == [stored[each.number].is_complete for each in databases]
