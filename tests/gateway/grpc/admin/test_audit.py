"""The events of admin calls that take a namespace away."""

from unittest.mock import Mock

import pytest

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import OutcomeUnknown, PreconditionFailed, RaftCacheError
from raftcache.gateway.grpc.admin.audit import reporting_removal
from tests.framework.fakes.clock import ManualClock


@pytest.mark.parametrize(("error", "count"), [(OutcomeUnknown, 1), (PreconditionFailed, 0)])
def test_a_removal_in_doubt_is_reported_with_its_start(error: type[RaftCacheError], count: int) -> None:
    """A backup from a later time may already lack the keys."""
    gateway, request = Mock(clock=ManualClock()), admin_pb2.ReplaceNamespaceRequest(name="shop")
    began_ms = gateway.clock.wall_ms()

    def fail_slowly() -> None:
        gateway.clock.advance_ms(5_000)
        raise error("failed")

    with pytest.raises(error), reporting_removal(gateway, Mock(action="admin.ReplaceNamespace"), request):
        fail_slowly()
    reported = [(call.args[0], call.kwargs["began_ms"]) for call in gateway.report_removal.call_args_list]
    assert [("namespace_replaced", began_ms)] * count == reported
