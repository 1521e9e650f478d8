"""The application of examples/celery: while leaders are killed, behind HAProxy, and with a large result."""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from tests.framework.processes.cluster import wait_until
from tests.framework.processes.haproxy import haproxy
from tests.framework.processes.redis_ports import kill_leader, port_of, serving_redis
from tests.redis_suites.packages import PYTHON, TOP

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("redis_examples")]

# On a very busy machine an election takes longer than the default deadline.
SETTINGS: dict[str, object] = {"redis.deadline_ms": 120_000}
WORKER = ("-m", "celery", "--app", "tasks", "worker", "--concurrency", "2", "--loglevel", "info")


@contextlib.contextmanager
def program(port: int, log: Path, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs Python in the example's folder with its output in `log`, and kills it and its children at the end."""
    environment = os.environ | variables | {"REDIS_URL": f"redis://127.0.0.1:{port}/0"}
    folder = TOP / "examples" / "celery"
    with (
        log.open("wb") as output,
        subprocess.Popen(
            [PYTHON, *arguments], cwd=folder, env=environment, stdout=output, stderr=output, start_new_session=True
        ) as process,
    ):
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def see_more_rounds(submit: subprocess.Popen[bytes], log: Path) -> None:
    """Waits until `submit.py`, which writes to `log`, has finished three more rounds."""

    def finished_rounds() -> int:
        assert submit.poll() is None, log.read_text()
        return log.read_text().count("jobs finished")

    enough = finished_rounds() + 3
    wait_until(lambda: finished_rounds() >= enough, "three rounds of jobs")


def test_every_job_finishes_once_while_leaders_are_killed(tmp_path: Path) -> None:
    """No round is submitted again, so rounds go on only if no job is lost. The worker logs no error."""
    worker_log, submit_log = tmp_path / "worker.log", tmp_path / "submit.log"

    with (
        serving_redis(tmp_path, SETTINGS) as cluster,
        program(port_of(cluster), worker_log, *WORKER),
        program(port_of(cluster), submit_log, "submit.py", TIMEOUT_SECONDS="600") as submit,
    ):
        for shard in (1, 2, 3) * 2:  # A pinned database lies in any one of them.
            see_more_rounds(submit, submit_log)
            victim = kill_leader(cluster, shard)
            see_more_rounds(submit, submit_log)
            cluster.restart(victim)
    jobs = re.findall(r"\[([\w-]+)\] succeeded", worker_log.read_text())
    assert len(jobs) == len(set(jobs)) > 300
    assert "ERROR" not in worker_log.read_text()
    assert "attempt failed" not in submit_log.read_text()


def test_every_round_finishes_behind_haproxy_while_each_node_is_killed(tmp_path: Path) -> None:
    """The clients' own nodes die too. A kill loses a job only by chance, so the test also takes one from the queue."""
    worker_log, submit_log = tmp_path / "worker.log", tmp_path / "submit.log"
    with (
        serving_redis(tmp_path, SETTINGS) as cluster,
        haproxy(cluster) as proxy,
        program(proxy.port, worker_log, *WORKER),
        program(proxy.port, submit_log, "submit.py") as submit,
    ):
        see_more_rounds(submit, submit_log)
        with redis.Redis("127.0.0.1", proxy.port, socket_timeout=None) as client:
            assert client.brpop(["celery"], timeout=120)
        for victim in cluster.nodes:
            see_more_rounds(submit, submit_log)
            victim.kill()
            see_more_rounds(submit, submit_log)
            cluster.restart(victim)
            proxy.wait_until_all_are_up()
        see_more_rounds(submit, submit_log)
    assert "attempt failed" in submit_log.read_text()
    assert "Connection to broker lost" in worker_log.read_text()


def test_a_large_result_needs_no_setting(tmp_path: Path) -> None:
    """Celery stores and publishes the result. A job with large arguments passes through the queue."""
    size = (16 << 20) - 1000
    source = f"""
from tasks import report, total
assert {size} == len(report.delay({size}).get(timeout=150))
assert {size // 8} == total.delay([1] * {size // 8}).get(timeout=150)
"""
    with (
        serving_redis(tmp_path, SETTINGS) as cluster,
        program(port_of(cluster), tmp_path / "worker.log", *WORKER),
        program(port_of(cluster), tmp_path / "caller.log", "-c", source) as caller,
    ):
        assert 0 == caller.wait(), (tmp_path / "caller.log").read_text() + (tmp_path / "worker.log").read_text()
