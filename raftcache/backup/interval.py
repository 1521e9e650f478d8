"""Sets the interval after which a backup is overdue. Unlike saving, this needs none of the server's packages."""

from raftcache.admin.v1 import admin_pb2
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.options import Target


def report_interval(target: Target, interval_ms: int) -> None:
    """Tells the cluster to expect a backup every `interval_ms`, or none if that is 0.

    Raises: `CliError`, `RaftCacheError`.
    """
    request = admin_pb2.ReportBackupRequest(interval_ms=interval_ms, undeleted=None if interval_ms else 0)
    with AdminClient(target) as admin:
        admin.call_with_retries(request)
