"""The steps that every deployment goes through: install, rolling restart, lost volume, growth, backup and restore.

A deployment only runs an operator's commands. The scenario keeps clients writing, and checks that each step had its effect.
"""

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from tests.framework.deploy_tools import TOP
from tests.framework.deployments.load import STORES
from tests.framework.deployments.sandbox import ADDRESS, WAIT_SECONDS, Sandbox
from tests.framework.processes.cluster import wait_until

LOAD = "python -m tests.framework.deployments.load"
RUN_LUA = """python -c 'import redis, sys; assert 7 == redis.from_url(sys.argv[1]).eval("return 7", 0)' $REDIS_URLS"""
"""A command that runs a Lua script. The node starts a process for it, which a deployment's hardening must allow."""
WRITES_MIN = 20
"""The writes that each protocol must complete before a step begins, and again after it has ended."""

Status = dict[str, Any]


class Deployment(Protocol):
    """One way to run a cluster in a sandbox. Each method runs the commands that the documents give an operator."""

    def install(self) -> None:
        """Creates a cluster of three hosts. It adds to the sandbox's environment how an administrator reaches it:
        RAFTCACHE_ENDPOINTS with the client's other variables, and REDIS_URLS with spaces between the URLs.
        """

    def restart(self) -> None:
        """Restarts all hosts, one at a time, and asserts that their processes are new."""

    def lose_volume(self) -> None:
        """Destroys the data of one host, and starts that host again."""

    def grow(self) -> None:
        """Adds a fourth host to the cluster."""

    def back_up(self) -> None:
        """Returns once a backup is complete that has begun during this call."""

    def restore(self) -> None:
        """Destroys the cluster with all its data, creates a new one, and restores the newest backup into it."""


def documented(page: str, heading: str) -> list[str]:
    """Returns the code blocks between `heading` and the next heading of a page, whose path is relative to `docs/`."""
    section = re.search(rf"(?ms)^##+ {re.escape(heading)}\n(.*?)(?=^##|\Z)", (TOP / "docs" / page).read_text())
    assert section, f"{page} has no heading {heading!r}"
    return re.findall(r"(?ms)^```\w*\n(.*?)^```$", section[1])


def fill_in(block: str, values: dict[str, str]) -> str:
    """Returns a code block with each `NAME=...` completed from `values`."""
    return re.sub(r"(\w+)=\.\.\.", lambda found: f"{found[1]}={values[found[1]]}", block)


def start_s3(sandbox: Sandbox, bucket: str) -> dict[str, str]:
    """Starts an S3 server with one empty bucket, and returns the AWS_* variables with which containers reach it."""
    url = f"http://{ADDRESS}:9000"
    sandbox.start("s3", f"exec python -m moto.server --host {ADDRESS} --port 9000")
    sandbox.wait_for(f"curl --fail --request PUT {url}/{bucket}")
    return {"AWS_ENDPOINT_URL": url, "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}


def run_scenario(sandbox: Sandbox, deployment: Deployment) -> None:
    """Takes a deployment through all steps. Fails if a client sees an error, or an acknowledged write is lost."""
    deployment.install()
    first = wait_until_healthy(sandbox, "the installation")
    sandbox.wait_for(RUN_LUA)
    size = len(first["nodes"])
    with clients_writing(sandbox, "the rolling restart"):
        deployment.restart()
        assert node_ids(first) == node_ids(wait_until_healthy(sandbox, "the rolling restart"))
    with clients_writing(sandbox, "the loss of a volume"):
        deployment.lose_volume()
        wait_until_healthy(
            sandbox,
            "the loss of a volume",
            lambda now: len(now["nodes"]) == size and node_ids(now) != node_ids(first),
        )
    with clients_writing(sandbox, "the growth"):
        deployment.grow()
        wait_until_healthy(
            sandbox,
            "the growth",
            lambda now: sum(node["replicas"] > 0 or node["catalog_voter"] for node in now["nodes"]) > size,
        )
    deployment.back_up()
    deployment.restore()
    assert first["cluster"] != wait_until_healthy(sandbox, "the restore")["cluster"]
    with clients_writing(sandbox, "the restore"):
        pass
    # The canary: the check must notice a single lost write.
    sandbox.run("raftcache del load:0 --timeout 60s")
    assert "are lost: ['load:0']" in sandbox.attempt(f"{LOAD} check grpc").stderr


def node_ids(status: Status) -> set[str]:
    """Returns the IDs of the nodes. A node that has lost its data comes back with a new one."""
    return {node["node"] for node in status["nodes"]}


def wait_until_healthy(sandbox: Sandbox, step: str, condition: Callable[[Status], bool] = bool) -> Status:
    """Waits until the cluster is healthy, runs no job and meets `condition`, and returns its status."""
    latest = sandbox.directory / "status.json"

    def is_healthy() -> bool:
        if sandbox.attempt(f"raftcache status -o json > {latest}").returncode != 0:
            return False
        status = json.loads(latest.read_text())
        return status["failure_tolerance"] >= 1 and not status["jobs"] and condition(status)

    wait_until(is_healthy, f"a healthy cluster after {step}; see {latest}", WAIT_SECONDS, poll_seconds=5)
    print(f"{time.strftime('%X')} the cluster is healthy after {step}")
    return json.loads(latest.read_text())


@contextmanager
def clients_writing(sandbox: Sandbox, step: str) -> Iterator[None]:
    """Keeps a client of each protocol writing before, during and after the block. Then checks all writes so far."""
    writers = {protocol: sandbox.start(protocol, f"exec {LOAD} write {protocol}") for protocol in STORES}

    def acknowledged(protocol: str) -> int:
        log, keys = (sandbox.directory / f"{protocol}.{suffix}" for suffix in ("log", "acknowledged"))
        assert not writers[protocol].poll(), f"the {protocol} client failed around {step}:\n{log.read_text()}"
        return keys.read_text().count("\n") if keys.exists() else 0

    def wait_for_writes() -> None:
        goals = {protocol: acknowledged(protocol) + WRITES_MIN for protocol in writers}
        wait_until(
            lambda: all(acknowledged(each) >= goals[each] for each in goals), "writes", WAIT_SECONDS, poll_seconds=0.5
        )

    wait_for_writes()
    yield
    wait_for_writes()
    for protocol, writer in writers.items():
        writer.communicate()
        print(f"checking {acknowledged(protocol)} acknowledged {protocol} writes")
        sandbox.run(f"{LOAD} check {protocol}")
