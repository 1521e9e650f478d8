"""The checks of `raftcache doctor`: pure functions from the facts about nodes to results.

A *failure* loses requests or data, now or at the next restart. A *warning* may be intended, or is not urgent.
"""

import statistics
from collections.abc import Iterator
from dataclasses import dataclass, field

from raftcache.cli.terminal import blue, green, red, table, yellow
from raftcache.config.quantities import MIB
from raftcache.telemetry.facts import NodeFacts
from raftcache.toolkit.output import format_timestamp, join_names

OK, WARNING, FAILURE = "ok", "warning", "failure"

SYNC_MS_MAX = 10
"""A disk whose fsync takes more milliseconds than this gets a warning. etcd has the same limit."""
READ_WAIT_PERCENT_MAX = 50
"""A node gets a warning if work waits for reads of its disk for more of the time."""
LOOP_FAULTS_PER_SECOND_MAX = 100
"""More page faults of the event loop get a warning. With reads of 1 ms, they take a tenth of its time."""
CLOCK_OFFSET_MS_MAX = 500
"""A clock that is off by more milliseconds than this gets a warning; NTP keeps clocks a hundred times closer. Safety
does not depend on it, but expiry times and the order of events do.
"""
UNFIT_FILE_SYSTEMS = {
    **dict.fromkeys(("tmpfs", "ramfs"), "which is erased by a reboot"),
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smb3", "9p"), "where locks and memory maps are unreliable"),
    "overlay": "which is deleted with its container",
}
"""The file system types that should not hold a data directory, each with the reason."""
UNIFORM_SETTINGS = {
    **dict.fromkeys(("raft.tick_ms", "raft.election_timeout_ticks"), FAILURE),
    **dict.fromkeys(("raft.heartbeat_ticks", "storage.shard_bytes_max"), WARNING),
    **dict.fromkeys(("limits.key_bytes_max", "limits.value_bytes_max", "limits.transaction_bytes_max"), WARNING),
    **dict.fromkeys(
        ("limits.batch_reply_bytes_max", "limits.redis_call_bytes_max", "limits.redis_call_work_max"), WARNING
    ),
    **dict.fromkeys(("redis.script_cpu_ms", "redis.script_memory_bytes", "redis.sentinel_masters"), WARNING),
}
"""The settings that should be equal on all nodes, each with the verdict for a difference."""


@dataclass(slots=True)
class ExaminedNode:
    """A node that has responded, with the facts that it reported."""

    name: str
    facts: NodeFacts
    node: str = ""
    offset_ms: tuple[int, int] = (0, 0)
    """Bounds on how far the node's clock is ahead of this machine's. They differ by the round-trip time."""


@dataclass(slots=True)
class CheckResult:
    """One line of the doctor's report. `verdict` is `OK`, `WARNING` or `FAILURE`."""

    check: str
    verdict: str
    text: str
    advice: str = ""
    nodes: list[str] = field(default_factory=list)
    planned: bool = False
    """Whether this is a failure that maintenance explains. As in `raftcache status`, it still sets the exit code."""


def run_checks(nodes: list[ExaminedNode], found: list[CheckResult]) -> list[CheckResult]:
    """Runs all checks on `nodes`, and returns the results together with the earlier ones in `found`.

    A check without a complaint gets one "ok" result. Equal results of several nodes are merged.
    """
    results = found + [
        result for check in (_check_uniform_settings, _check_clocks, _check_connections) for result in check(nodes)
    ]
    for node in nodes:
        for result in (
            *_check_disk(node.facts),
            *_check_page_cache(node.facts),
            *_check_limits(node.facts),
            *_check_software(node.facts),
        ):
            result.nodes = [node.name]
            results.append(result)
    complained = {result.check for result in results}
    if nodes:
        results += [
            CheckResult(check, OK, text) for check, text in _ok_summaries(nodes).items() if check not in complained
        ]
    alike: dict[tuple[str, str, bool], CheckResult] = {}
    for result in sorted(results, key=lambda each: each.check):
        if (first := alike.setdefault((result.check, result.text, result.planned), result)) is not result:
            first.nodes += result.nodes
    return list(alike.values())


def report_text(results: list[CheckResult]) -> str:
    """Returns the results as a styled table: failures first and then warnings, each with its advice below it."""
    verdicts = {FAILURE: red("FAILURE"), WARNING: yellow("WARNING"), OK: green("ok")}
    rows = []
    for result in sorted(results, key=lambda each: (list(verdicts).index(each.verdict), each.planned)):
        details = f"{join_names(result.nodes)}: {result.text}" if result.nodes else result.text
        rows.append((result.check, blue("MAINTENANCE") if result.planned else verdicts[result.verdict], details))
        if result.advice:
            rows.append(("", "", f"to do: {result.advice}"))
    return table(("CHECK", "RESULT", "DETAILS"), rows, fit=True)


def _ok_summaries(nodes: list[ExaminedNode]) -> dict[str, str]:
    """Returns, by check name, the text to show if that check finds nothing wrong."""
    facts = [node.facts for node in nodes]
    ends = [each.certificates_end_ms for each in facts if each.certificates_end_ms]
    seen = {
        "certificates": f"valid until {format_timestamp(min(ends))[:10]}" if ends else "none: TLS is off",
        "config": "valid",
        "disk": f"{min(each.disk_free_bytes for each in facts) // MIB:,} MiB free, "
        f"{max(each.sync_ms for each in facts):.1f} ms for a durable write",
        "limits": f"{min(each.files_max - each.files_open for each in facts):,} files and "
        f"{min(each.memory_free_bytes for each in facts) // MIB:,} MiB of memory to spare",
        "ports": "all can be used",
        "versions": f"{facts[0].version} ({facts[0].build})",
    }
    if len(nodes) > 1:
        bounds = [bound for node in nodes for bound in node.offset_ms]
        seen["clocks"] = f"at most {max(bounds) - min(bounds)} ms apart"
    return seen


# --- One node -----------------------------------------------------------------------------------------------------


def _check_disk(facts: NodeFacts) -> Iterator[CheckResult]:
    """Checks a node's free disk space, file system and fsync latency."""
    free, floor = facts.disk_free_bytes, facts.settings["storage.disk_free_bytes_min"]
    if free < floor and facts.disk_accepts_writes:
        text = f"{free // MIB:,} MiB are free; writes continue only while the databases have free pages"
        yield CheckResult("disk", WARNING, text, "free some space; see `raftcache help disk-full`")
    elif free < max(2 * floor, facts.disk_bytes // 10):
        text = f"{free // MIB:,} of {facts.disk_bytes // MIB:,} MiB are free; writes stop at {floor // MIB:,} MiB"
        yield CheckResult(
            "disk",
            FAILURE if free < floor else WARNING,
            text,
            "free some space, or enable eviction for caches; see `raftcache help disk-full`",
        )
    if why := UNFIT_FILE_SYSTEMS.get(facts.file_system):
        text = f"the data is on {facts.file_system}, {why}"
        yield CheckResult("disk", WARNING, text, "put node.data_dir on a local disk or a block volume")
    if facts.sync_ms > SYNC_MS_MAX:
        hangs = facts.sync_ms > facts.settings["raft.tick_ms"] * facts.settings["raft.election_timeout_ticks"]
        text = f"a durable write takes {facts.sync_ms:.0f} ms"
        yield CheckResult(
            "disk", FAILURE if hangs else WARNING, text, "use a dedicated SSD; see `raftcache help slow-requests`"
        )


def _check_page_cache(facts: NodeFacts) -> Iterator[CheckResult]:
    """Checks whether a node often waits for reads of its disk, and says why."""
    if facts.loop_faults_per_second > LOOP_FAULTS_PER_SECOND_MAX:
        symptom = f"the whole node blocks on disk reads {facts.loop_faults_per_second:,} times per second"
    elif facts.read_wait_percent > READ_WAIT_PERCENT_MAX:
        symptom = f"the node waits for disk reads {facts.read_wait_percent}% of the time"
    else:
        return
    data, cache = facts.data_bytes // MIB, facts.memory_free_bytes // MIB
    if data > cache:
        cause = f"{data:,} MiB of data do not fit into {cache:,} MiB of page cache"
        advice = "if requests are too slow, add memory or nodes, or get a faster disk"
    else:
        cause = f"its {data:,} MiB of data would fit into memory, but are not cached"
        advice = "if this persists, look for other programs that use the page cache"
    yield CheckResult("disk", WARNING, f"{symptom}: {cause}", f"{advice}; see `raftcache help slow-requests`")


def _check_limits(facts: NodeFacts) -> Iterator[CheckResult]:
    """Checks whether a node is short of file descriptors or memory."""
    connections, advice = facts.settings["limits.connections_max"], "raise LimitNOFILE, or `ulimit -Hn`"
    if facts.files_open > facts.files_max * 0.9:
        yield CheckResult("limits", FAILURE, f"{facts.files_open:,} of {facts.files_max:,} files are open", advice)
    elif facts.files_max <= connections:
        text = f"only {facts.files_max:,} files can be open, too few for limits.connections_max ({connections:,})"
        yield CheckResult("limits", WARNING, text, advice)
    free, floor = facts.memory_free_bytes, facts.memory_reserve_bytes
    if free < 1.5 * floor:
        text = f"{free // MIB:,} of {facts.memory_limit_bytes // MIB:,} MiB of memory are free; writes stop at {floor // MIB} MiB"
        advice = "raise limits.memory_bytes_max or the container's limit, or add nodes"
        yield CheckResult("limits", FAILURE if free < floor else WARNING, text, advice)


def _check_software(facts: NodeFacts) -> Iterator[CheckResult]:
    """Warns of expiring certificates, unsafe settings, Lua without a seccomp sandbox, and an uncompiled build."""
    settings = facts.settings
    for notice in facts.certificate_notices:
        verdict = FAILURE if facts.certificates_end_ms <= facts.wall_ms else WARNING
        yield CheckResult("certificates", verdict, notice, "renew it; see `raftcache help tls`")
    if settings["tls.insecure"]:
        text = "tls.insecure is on: the ports may be open to anyone, and data and passwords may be sent unencrypted"
        yield CheckResult(
            "config", WARNING, text, "secure the ports, and disable tls.insecure; see `raftcache help tls`"
        )
    if not settings["storage.scrub_bytes_per_second"]:
        yield CheckResult(
            "config",
            WARNING,
            "the scrub is disabled, so corruption is detected late",
            "set storage.scrub_bytes_per_second",
        )
    if facts.seccomp_problem:
        text = f"a bug in Lua would expose the node's files and memory: {facts.seccomp_problem}"
        advice = "use Linux with seccomp on x86-64 or arm64, or grant the privilege `scripts` only to trusted users"
        yield CheckResult("scripts", WARNING, text, advice)
    if facts.build != "compiled":
        text = "the interpreted build uses up to three times as much CPU time"
        yield CheckResult("versions", WARNING, text, "install the compiled build; see `raftcache help install`")


# --- Nodes side by side -------------------------------------------------------------------------------------------


def describe_differences(values: list[tuple[str, object]]) -> str:
    """Formats (node name, value) pairs as in "1 on n1; 2 on n2, n3". Returns "" if all values are equal."""
    names: dict[object, list[str]] = {}
    for name, value in values:
        names.setdefault(value, []).append(name)
    return "; ".join(f"{value} on {join_names(some)}" for value, some in names.items()) if len(names) > 1 else ""


def _check_uniform_settings(nodes: list[ExaminedNode]) -> Iterator[CheckResult]:
    """Yields a result for each setting that should be equal on all nodes and is not."""
    for setting, verdict in UNIFORM_SETTINGS.items():
        if told := describe_differences([(node.name, node.facts.settings.get(setting)) for node in nodes]):
            yield CheckResult("config", verdict, f"{setting} is {told}", "give all nodes the same value")


def _check_clocks(nodes: list[ExaminedNode]) -> Iterator[CheckResult]:
    """Yields a warning for each node whose clock is too far from the median, after allowing for round-trip times."""
    if not nodes:
        return
    median_lo, median_hi = (statistics.median_low(node.offset_ms[end] for node in nodes) for end in (0, 1))
    for node in nodes:
        lo, hi = node.offset_ms
        for off_ms, way in ((lo - median_hi, "ahead of"), (median_lo - hi, "behind")):
            if off_ms > CLOCK_OFFSET_MS_MAX:
                text = f"the clock is {off_ms / 1000:.1f} s {way} the others"
                yield CheckResult("clocks", WARNING, text, "run NTP on every host", [node.name])


def _check_connections(nodes: list[ExaminedNode]) -> Iterator[CheckResult]:
    """Yields a failure for each node that has no connection to another running node."""
    running = {node.node: node.name for node in nodes}
    for node in nodes:
        if missed := [running[other] for other in node.facts.unreachable if other in running]:
            advice = "check firewalls and listen.advertise; `raftcache events --event peer_unreachable` shows the error"
            yield CheckResult("ports", FAILURE, f"no connection to {join_names(missed)}", advice, [node.name])
