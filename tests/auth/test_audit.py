"""The audit log is JSON lines within rate limits, and no flood hides another host's records or a change."""

import json
from pathlib import Path
from typing import Any

from raftcache.auth.audit import LINES_PER_HOST_MAX, LINES_PER_KIND_MAX, REPEATS_MAX, WINDOW_NS, AuditKind, AuditLog
from raftcache.config.settings import AuthSection, Config, NodeSection, StorageSection
from raftcache.server.system.audit_output import ACCESS_FILE, CHANGES_FILE, AuditOutput
from tests.framework.fakes.clock import ManualClock


class Bench:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.lines: list[dict[str, Any]] = []
        self.log = AuditLog(lambda _, line: self.lines.append(json.loads(line)), self.clock, "n1")

    def record(self, kind: AuditKind = AuditKind.REFUSAL, *, host: str = "192.0.2.1", action: str = "get") -> None:
        self.log.record(kind, user="ada", address=f"{host}:{len(self.lines)}", action=action, result="ok")

    def end_window(self) -> None:
        self.clock.advance_ns(WINDOW_NS)
        self.log.tick()


def test_line_says_who_did_what_from_where_with_which_result() -> None:
    """Text that a client chose is cut off, and cannot begin a line of its own."""
    lines: list[str] = []
    log = AuditLog(lambda _, line: lines.append(line), ManualClock(), "n1")
    log.record(
        AuditKind.CHANGE, user="ada", address="192.0.2.1:1", action="AddUser", result="ok", detail="\n\udc80" * 999
    )
    assert lines[0].isascii()
    assert lines[0].isprintable()
    assert {
        "time": "2023-11-14T22:13:20.000Z",
        "event": "change",
        "node": "n1",
        "user": "ada",
        "address": "192.0.2.1:1",
        "action": "AddUser",
        "result": "ok",
        "detail": "\n\udc80" * 256,
    } == json.loads(lines[0])


def test_repeats_are_summed_up_when_the_window_ends() -> None:
    """The summary names user, host and action. Changes are never taken for repeats."""
    bench = Bench()
    for _ in range(300):
        bench.record()
        bench.record(AuditKind.CHANGE)
    bench.end_window()
    assert REPEATS_MAX + 300 + 1 == len(bench.lines)
    assert ("ada", "192.0.2.1", 300 - REPEATS_MAX) == tuple(
        bench.lines[-1][e] for e in ("user", "address", "suppressed")
    )
    bench.record()
    assert ("suppressed" not in bench.lines[-1], 301) == (True, bench.log.totals[AuditKind.REFUSAL])


def test_flood_hides_neither_another_host_nor_another_kind() -> None:
    """One host gets its share, all hosts together get that of the kind, and every record is at least counted."""
    bench = Bench()
    for number in range(1000):
        bench.record(action=f"command {number}")
    bench.record(host="192.0.2.2")
    assert LINES_PER_HOST_MAX + 1 == len(bench.lines)
    for number in range(LINES_PER_KIND_MAX):
        bench.record(host=f"host{number}")
    bench.record(AuditKind.CHANGE)
    assert (LINES_PER_KIND_MAX + 1, "change") == (len(bench.lines), bench.lines[-1]["event"])
    bench.end_window()
    assert 1001 == bench.lines[-1]["suppressed"]


def test_user_cannot_hide_the_changes_of_another() -> None:
    """Each user has its own limit for changes, and calls that fail the same way are summed up as repeats."""
    bench = Bench()
    for _ in range(LINES_PER_KIND_MAX):
        bench.log.record(AuditKind.CHANGE, user="ada", address="192.0.2.1:1", action="revoke", result="OVERLOADED")
    assert REPEATS_MAX == len(bench.lines)
    for _ in range(LINES_PER_KIND_MAX):
        bench.record(AuditKind.CHANGE)
    for _ in range(REPEATS_MAX + 1):
        bench.log.record(AuditKind.CHANGE, user="root", address="192.0.2.1:1", action="add", result="OUTCOME_UNKNOWN")
    users = [line["user"] for line in bench.lines]
    assert (LINES_PER_KIND_MAX, REPEATS_MAX + 1) == (users.count("ada"), users.count("root"))


def output_in(directory: Path, *, free_bytes_min: int = 0) -> AuditOutput:
    return AuditOutput(
        Config(
            node=NodeSection(data_dir=str(directory)),
            auth=AuthSection(audit_bytes_max=4000),
            storage=StorageSection(disk_free_bytes_min=free_bytes_min),
        )
    )


def test_files_are_private_and_bounded_and_refusals_rotate_no_change_away(tmp_path: Path) -> None:
    """The newest records stay, in order."""
    output = output_in(tmp_path)
    output.write(AuditKind.CHANGE, "a change")
    for number in range(100):
        output.write(AuditKind.REFUSAL, f"{number:099}")
    output.flush()
    assert "a change\n" == (tmp_path / CHANGES_FILE).read_text()
    kept = "".join(path.read_text() for path in sorted(tmp_path.glob(f"{ACCESS_FILE}*"), reverse=True))
    assert list(range(60, 100)) == list(map(int, kept.split()))
    assert {0o600} == {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}


def test_lines_that_cannot_be_written_are_counted(tmp_path: Path) -> None:
    """The audit log leaves the last free disk space to the write-ahead log, and a failure raises nothing."""
    for output in (output_in(tmp_path, free_bytes_min=1 << 60), output_in(tmp_path / "missing")):
        output.write(AuditKind.SIGN_IN, "a line")
        output.flush()
        assert (1, []) == (output.lost, list(tmp_path.iterdir()))
