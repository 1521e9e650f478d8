"""`raftcache events`, `doctor` and `debug bundle`."""

import json
import re
import shutil
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from zipfile import ZipFile

import pytest

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.cli.cluster import events
from raftcache.cli.doctor.access_checks import access_results
from raftcache.cli.doctor.checks import FAILURE, OK, WARNING, ExaminedNode, report_text, run_checks
from raftcache.cli.doctor.collect import CHECK_OF_NOTICE, _check_status, _examine_all
from raftcache.cli.doctor.refusal_checks import check_refusals
from raftcache.config.settings import Config, TelemetrySection, TlsSection
from raftcache.server.system_facts import file_system_of, reported_settings
from raftcache.telemetry.facts import NodeFacts
from raftcache.toolkit.exits import CliError, ExitCode
from tests.framework.cli.fake_admin import FakeAdmin, small_cluster
from tests.framework.cli.shell import Run
from tests.framework.processes.cluster import running, wait_until
from tests.framework.sources import TOP

SETTINGS = reported_settings(Config())
SOUND = NodeFacts(
    version="1", build="compiled", python="3", kernel="6", cores=8, wall_ms=1000, settings=SETTINGS,
    file_system="ext4", disk_bytes=100 << 30, disk_free_bytes=50 << 30, files_max=65536, files_open=50,
    memory_limit_bytes=8 << 30, memory_free_bytes=7 << 30, memory_reserve_bytes=1 << 29,
)  # fmt: skip


def complaints(third: ExaminedNode) -> list[tuple[str, str]]:
    results = run_checks([ExaminedNode("n1", SOUND, "1"), ExaminedNode("n2", SOUND, "2"), third], [])
    assert all(result.advice for result in results if result.verdict != OK)
    return [(result.check, result.verdict) for result in results if result.verdict != OK]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "check", "verdict"),
    [
        ({"disk_free_bytes": 5 << 30}, "disk", WARNING),
        ({"disk_free_bytes": 1 << 20}, "disk", FAILURE),
        ({"disk_free_bytes": 200 << 20, "disk_accepts_writes": True}, "disk", WARNING),
        ({"file_system": "tmpfs"}, "disk", WARNING),
        ({"read_wait_percent": 90, "data_bytes": 1 << 40}, "disk", WARNING),
        ({"loop_faults_per_second": 500}, "disk", WARNING),
        ({"sync_ms": 30}, "disk", WARNING),
        ({"sync_ms": 3000}, "disk", FAILURE),
        ({"files_max": 1024}, "limits", WARNING),
        ({"files_open": 65000}, "limits", FAILURE),
        ({"memory_free_bytes": 1 << 29}, "limits", WARNING),
        ({"memory_free_bytes": 1}, "limits", FAILURE),
        ({"certificate_notices": ["soon"], "certificates_end_ms": 2000}, "certificates", WARNING),
        ({"certificate_notices": ["over"], "certificates_end_ms": 999}, "certificates", FAILURE),
        ({"seccomp_problem": "the kernel refuses"}, "scripts", WARNING),
        ({"build": "interpreted"}, "versions", WARNING),
        ({"unreachable": ["1"]}, "ports", FAILURE),
        ({"settings": SETTINGS | {"raft.tick_ms": 50}}, "config", FAILURE),
        ({"settings": SETTINGS | {"limits.redis_call_bytes_max": 1 << 30}}, "config", WARNING),
        ({"settings": SETTINGS | {"redis.sentinel_masters": "shop"}}, "config", WARNING),
        ({"settings": SETTINGS | {"tls.insecure": True}}, "config", WARNING),
        ({"settings": SETTINGS | {"storage.scrub_bytes_per_second": 0}}, "config", WARNING),
    ],
)
def test_doctor_finds_each_fault_and_nothing_else(fault: dict[str, Any], check: str, verdict: str) -> None:
    """`doctor` reports a fault on one of three nodes, and nothing else."""
    assert [(check, verdict)] == complaints(ExaminedNode("n3", replace(SOUND, **fault)))


@pytest.mark.parametrize(("offset_ms", "off"), [((900, 910), 1), ((-910, -900), 1), ((-10, 5000), 0), ((90, 99), 0)])
def test_a_slow_response_is_not_taken_for_a_wrong_clock(offset_ms: tuple[int, int], off: int) -> None:
    """Only the node that is surely off is named."""
    assert off * [("clocks", WARNING)] == complaints(ExaminedNode("n3", SOUND, offset_ms=offset_ms))


@pytest.mark.parametrize(
    ("status", "days", "verdict", "text"),
    [
        ({}, (-1, 89), OK, "on; 2 users"),
        ({"enabled": False, "users": 0}, (-1, 89), OK, "off"),
        ({"enabled": False}, (-1, 89), WARNING, "although there are users"),
        ({"administrators": 0}, (-1, 89), WARNING, "no administrator"),
        ({"nodes": [{"name": "n1", "plain_peer_port": True}]}, (-1, 89), WARNING, "peer port"),
        ({}, (-85, 5), WARNING, "1 token will expire"),
        ({}, (-1, 5), OK, "on"),
        ({}, (-900, 20), OK, "on"),
        ({}, (-90, -1), OK, "on"),
    ],
)
def test_doctor_checks_access_control(status: dict[str, Any], days: tuple[int, int], verdict: str, text: str) -> None:
    """Each weakness gets one warning, and a token gets it only near the end of its life."""
    now_ms, day_ms = 10**12, 86_400_000
    token = auth_pb2.Token(created_ms=now_ms + days[0] * day_ms, expires_ms=now_ms + days[1] * day_ms)
    state = auth_pb2.GetAuthStatusResponse(**{"enabled": True, "users": 2, "administrators": 1} | status)
    (result,) = access_results(state, [token], now_ms)
    assert (verdict, True) == (result.verdict, text in result.text)


def test_doctor_checks_a_machine_before_its_node_starts(run: Run, tmp_path: Path) -> None:
    """`doctor` checks a machine without leaving files, which would make the data directory look foreign."""

    def failed(*settings: str) -> list[str]:
        free = [f"listen.{port}=127.0.0.1:0" for port in ("client", "peer", "admin")]
        done = run("doctor", "-ojson", *(f"--set={each}" for each in (*free, f"node.data_dir={tmp_path}", *settings)))
        found = [each["check"] for each in json.loads(done.stdout)["results"] if each["verdict"] == FAILURE]
        assert (ExitCode.UNHEALTHY if found else ExitCode.OK) == done.exit_code
        return found

    assert "ports" not in failed()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "ports" in failed(f"listen.peer=127.0.0.1:{taken.getsockname()[1]}")
    assert ["config"] == failed("raft.tick=1")
    assert ["disk"] == failed(f"node.data_dir={tmp_path}/no/such")
    assert ["certificates"] == failed(f"tls.cert=client={__file__}", f"tls.key={__file__}")
    assert [] == list(tmp_path.iterdir())


def test_doctor_knows_the_disk_reserve_of_a_host(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disk space that is plenty for one node makes four nodes refuse every write."""
    usage = shutil.disk_usage(tmp_path)._replace(total=1 << 30, free=900 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert (
        "writes stop at 1,024 MiB" in run("doctor", "--set=node.processes=4", f"--set=node.data_dir={tmp_path}").stdout
    )


def test_doctor_tries_the_ports_of_every_process(run: Run, tmp_path: Path) -> None:
    """`doctor` also checks the ports of a host's second node, which no setting names."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        settings = ("node.processes=2", f"node.data_dir={tmp_path}", f"listen.client=127.0.0.1:{port - 20}")
        assert f"cannot listen on 127.0.0.1:{port}" in run("doctor", *(f"--set={each}" for each in settings)).stdout


def test_the_troubleshooting_guide_explains_every_check() -> None:
    """An operator looks up the name that the doctor prints."""
    code = "".join(path.read_text() for path in TOP.glob("raftcache/cli/doctor/*.py"))
    checks = {*re.findall(r'CheckResult\(\s*"(\w+)"', code), *CHECK_OF_NOTICE.values()}
    guide = (TOP / "docs/how-to/troubleshooting/troubleshooting.md").read_text()
    assert "disk" in checks
    assert set() == checks - set(re.findall(r"(?m)^\| (\w+) \|", guide))


def test_the_innermost_mount_counts(tmp_path: Path) -> None:
    """The innermost mount of a path counts, not a mount whose name merely has the same prefix."""
    mounts = tmp_path / "mounts"
    mounts.write_text("a /my\\040data nfs4 rw\nb / ext4 rw\nc /my\\040data/n tmpfs rw\n")
    assert "nfs4" == file_system_of(Path("/my data/n1"), mounts)


def test_free_text_in_settings_is_hidden() -> None:
    """Free-text settings are hidden, because URLs may contain passwords."""
    config = Config(
        tls=TlsSection(key="secret"), telemetry=TelemetrySection(otlp_endpoint="https://me:secret@collector")
    )
    assert "secret" not in str(reported_settings(config))


def test_a_bundle_has_every_node_and_no_data(here: Run, tmp_path: Path) -> None:
    """A bundle covers every node, holds no user data, is readable only by its owner, and overwrites no file."""
    path = tmp_path / "bundle.zip"
    assert 0 == here("put", "secret-key", "secret-value").exit_code

    def complete() -> bool:
        path.unlink(missing_ok=True)
        return not json.loads(here("debug", "bundle", str(path), "-ojson").stdout)["missing"]

    wait_until(complete, "all nodes to respond")
    assert 0 == here("del", "secret-key").exit_code
    assert ExitCode.USAGE == here("debug", "bundle", str(path)).exit_code
    assert 0o600 == path.stat().st_mode & 0o777
    with ZipFile(path) as archive:
        files = {name: archive.read(name).decode() for name in archive.namelist()}
    assert 3 <= sum("raftcache_build_info" in content for content in files.values())
    assert "node_started" in files["events.txt"]
    assert "secret-" not in str(files)


def test_a_bundle_says_what_it_lacks(run: Run, admin: FakeAdmin, tmp_path: Path) -> None:
    """A part that the node does not give is named, and the other parts are there."""
    admin.clusters[0].findings.add(severity="problem", text="a record is damaged")
    done = run("debug", "bundle", str(tmp_path / "b.zip"), "--endpoints", admin.address, "-ojson")
    assert "jobs" in json.loads(done.stdout)["missing"]
    with ZipFile(tmp_path / "b.zip") as archive:
        assert b"a record is damaged" in archive.read("status.txt")


@pytest.mark.parametrize(("option", "hint"), [("--event=leader_elect", "leader_elected"), ("--since=noon", "10m")])
def test_a_wrong_filter_is_refused(run: Run, option: str, hint: str) -> None:
    """An empty list would say that nothing has happened."""
    done = run("events", option)
    assert (ExitCode.USAGE, True) == (done.exit_code, hint in done.stderr)


def test_follow_shows_each_event_once(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Following events prints each one once, including late ones and after an outage."""
    responses = iter([[2, 4], CliError("no node responds"), [1, 2, 3, 4, 5], [4, 5], KeyboardInterrupt()])

    def ask(*_: object) -> admin_pb2.ListEventsResponse:
        if isinstance(response := next(responses), BaseException):
            raise response
        return admin_pb2.ListEventsResponse(
            events=[{"time_ms": each, "name": str(each)} for each in response], omitted={"1": 1}
        )

    monkeypatch.setattr(events, "_list_events", ask)
    monkeypatch.setattr(events, "FOLLOW_SECONDS", 0)
    assert "2435" == "".join(line[-1] for line in run("events", "-f", "--limit=2").stdout.splitlines())


@pytest.mark.parametrize(("code", "verdict"), [("replica_verifying", WARNING), ("state_lost", FAILURE)])
def test_doctor_only_warns_of_a_replica_that_is_verifying(code: str, verdict: str) -> None:
    """A verification is a normal part of a start and only a warning, whereas a lost state is a failure."""
    cluster = small_cluster()
    cluster.findings.add(code=code, text="a replica has no state")
    cluster.problems.append("a replica has no state")
    assert verdict == next(_check_status(cluster)).verdict


@pytest.mark.parametrize(("phase", "shown"), [("stopped", "MAINTENANCE"), ("", "FAILURE")])
def test_doctor_tells_maintenance_from_a_failure(phase: str, shown: str) -> None:
    """A node that was shut down is shown as maintenance. The verdict stays a failure, so that scripts keep waiting."""
    cluster = admin_pb2.GetClusterResponse(maintenance=bool(phase), problems=["n2 is away"])
    cluster.nodes.add(node=2, name="n2", maintenance=phase)
    results = [next(_check_status(cluster)), *_examine_all(Mock(), cluster)[1]]
    assert [FAILURE, FAILURE] == [result.verdict for result in results]
    assert 2 == report_text(results).count(shown)


def test_doctor_does_not_call_a_short_disk_ok() -> None:
    """A disk that is half empty may still lack the room for a split."""
    cluster = small_cluster()
    cluster.findings.add(severity="notice", code="disk_short", text="no room to split")
    results = run_checks([ExaminedNode("n1", SOUND)], list(_check_status(cluster)))
    assert [(WARNING, "no room to split")] == [(each.verdict, each.text) for each in results if each.check == "disk"]


@pytest.mark.long
def test_the_last_node_keeps_the_event_history(run: Run, tmp_path: Path) -> None:
    """The event history survives when two of three nodes are wiped and the third is killed and restarted."""
    with running(
        tmp_path, shards=2, settings={"telemetry.otlp_endpoint": "http://collector.invalid:1/hunter2"}
    ) as cluster:
        last, *lost = cluster.nodes

        def ask(*command: str) -> Any:
            return json.loads(run(*command, "-ojson", "--endpoints", last.address).stdout)

        ask("node", "label", "n2", "--rack=r1", "--reason=it has moved")
        wait_until(lambda: "it has moved" in (last.data / "events.log").read_text(), "the event of the job")
        wait_until(lambda: (last.data / "events.log").read_text().count("joined_cluster") == 3, "the copies")
        for node in lost:
            node.kill()
            shutil.rmtree(node.data)
        expected = {"node_down", "quorum_lost"}
        wait_until(lambda: expected <= {each["code"] for each in ask("status")["findings"] if each["since"]}, "times")
        last.kill()
        last.start()
        assert ["n1", "n2", "n3"] == sorted(each["node"] for each in ask("events", "--event=joined_cluster")["events"])
        assert not ask("doctor")["ok"]
        missing = ask("debug", "bundle", str(tmp_path / "b.zip"))["missing"]
        assert ["nodes/n2", "nodes/n3"] == sorted(part.partition("-")[0] for part in missing)
        with ZipFile(tmp_path / "b.zip") as archive:
            assert not any(b"hunter2" in archive.read(name) for name in archive.namelist())


def test_doctor_names_the_setting_and_the_callers_of_refused_calls() -> None:
    """Merged events count too, although they may name no caller."""
    fields = {"reason": "limits.value_bytes_max", "command": "redis.set", "user": "shop", "namespace": "redis-0"}
    found = [
        admin_pb2.ClusterEvent(count=40, fields={"reason": "limits.value_bytes_max"}),
        admin_pb2.ClusterEvent(count=1, time_ms=60_000, fields=fields),
    ]
    (result,) = check_refusals(Mock(query=lambda _: admin_pb2.ListEventsResponse(events=found)), 1 << 40)
    assert (WARNING, "41 calls exceeded limits.value_bytes_max") == (result.verdict, result.text.partition(",")[0])
    assert result.text.endswith("00:01: redis.set by user shop in namespace redis-0")
    assert "the maximum is 16 MiB" in result.advice
