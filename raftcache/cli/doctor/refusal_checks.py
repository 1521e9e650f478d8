"""The check of `raftcache doctor` for calls that were refused as too large. Libraries often hide those errors."""

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.doctor.checks import OK, WARNING, CheckResult
from raftcache.errors import RaftCacheError
from raftcache.telemetry.events import LIMIT_MAX
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.output import format_timestamp, plural

DAY_MS = 86_400_000
CALLERS_SHOWN_MAX = 3
REMEDIES = {
    "limits.value_bytes_max": "split or compress the values: the maximum is 16 MiB, on nodes with at least 1 GiB",
    "limits.transaction_bytes_max": "split the transactions: the maximum is 17 MiB, on nodes with at least 1 GiB",
}
"""The advice for the settings whose default is their maximum."""


def check_refusals(admin: AdminClient, now_ms: int) -> list[CheckResult]:
    """Returns a warning for each size limit that a call has exceeded in the last day, or one "ok" result."""
    request = admin_pb2.ListEventsRequest(names=["call_too_large"], since_ms=now_ms - DAY_MS, limit=LIMIT_MAX)
    try:
        events = admin.query(request).events
    except (CliError, RaftCacheError) as error:
        return [CheckResult("calls", WARNING, f"not examined: {error.message}", "see `raftcache events`")]
    by_setting: dict[str, list[admin_pb2.ClusterEvent]] = {}
    for event in reversed(events):
        by_setting.setdefault(event.fields.get("reason", "a limit"), []).append(event)
    found = [_warning(setting, newest_first) for setting, newest_first in by_setting.items()]
    return found or [CheckResult("calls", OK, "no call has exceeded a size limit in the last day")]


def _warning(setting: str, newest_first: list[admin_pb2.ClusterEvent]) -> CheckResult:
    callers = list(dict.fromkeys(filter(None, map(_caller, newest_first))))[:CALLERS_SHOWN_MAX]
    text = (
        f"{plural(sum(event.count for event in newest_first), 'call')} exceeded {setting}, the last at "
        f"{format_timestamp(newest_first[0].time_ms)[:16]}: {'; '.join(callers)}"
    )
    advice = REMEDIES.get(setting, f"raise {setting} on every node, or make the calls smaller")
    return CheckResult("calls", WARNING, text, f"{advice}; `raftcache events --event call_too_large` lists them")


def _caller(event: admin_pb2.ClusterEvent) -> str:
    """Returns a phrase such as "redis.set by user shop in namespace redis-0". Merged events may lack each part."""
    words = {"command": "", "user": "by user ", "namespace": "in namespace "}
    return " ".join(word + event.fields[name] for name, word in words.items() if event.fields.get(name))
