"""`deploy/compose.yaml` runs in a real Docker, with the commands of `docs/how-to/operations/docker.md`."""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest
import yaml

from tests.framework.deploy_tools import DEPLOY
from tests.framework.deployments.artifacts import Artifacts
from tests.framework.deployments.docker import start_docker
from tests.framework.deployments.sandbox import Sandbox, require
from tests.framework.deployments.scenario import documented, fill_in, run_scenario, start_s3

pytestmark = pytest.mark.deploy

blocks = partial(documented, "how-to/operations/docker.md")


class ComposeDeployment:
    """The cluster of the Compose file. Its clients are outside Docker, and use the published ports."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        shutil.copytree(DEPLOY, sandbox.directory / "deploy")

    def install(self) -> None:
        self._run(*blocks("Start a cluster"))
        self._sandbox.environment |= {
            "RAFTCACHE_ENDPOINTS": "localhost:7400,localhost:7410,localhost:7420",
            "REDIS_URLS": "redis://localhost:6379 redis://localhost:6380 redis://localhost:6381",
        }
        self._run(
            "docker run --rm --network raftcache_default --entrypoint python raftcache"
            """ -c 'import redis; assert redis.Redis("raftcache").ping();"""
            """ assert redis.Sentinel([("n2", 26379)]).master_for("mymaster").ping()'"""
        )

    def restart(self) -> None:
        containers = "docker compose ps --quiet n1 n2 n3"
        before = self._run(containers)
        self._run(*blocks("Restart or upgrade"))
        assert 6 == len({*before.split(), *self._run(containers).split()})

    def lose_volume(self) -> None:
        self._run(*blocks("Replace a lost volume"))

    def grow(self) -> None:
        self._run(*blocks("Add a node"))

    def back_up(self) -> None:
        list_local, settings, apply = blocks("Back up")
        assert "complete" in self._run(list_local).split()
        with (self._sandbox.directory / "deploy" / ".env").open("a") as file:
            file.write(fill_in(settings, start_s3(self._sandbox, "bucket")))
        self._run(apply)
        self._sandbox.wait_for(
            "docker exec raftcache-backup-1 raftcache backup verify s3://bucket/cache | grep 'with the key'"
        )

    def restore(self) -> None:
        self._run(*blocks("Restore"))

    def _run(self, script: str) -> str:
        return self._sandbox.run(f"cd deploy\n{script}")


def test_compose_goes_from_install_to_restore(sandbox: Sandbox, artifacts: Artifacts) -> None:
    """Clients see no error and lose no write, and the image backs up to a volume and to S3."""
    start_docker(sandbox, sandbox.directory / "docker")
    sandbox.run(f"docker load --input {artifacts.image}")
    try:
        run_scenario(sandbox, ComposeDeployment(sandbox))
    finally:
        sandbox.attempt("docker compose --project-name raftcache logs > containers.log")


def test_the_monitoring_profile_connects_grafana_to_the_nodes(sandbox: Sandbox) -> None:
    """Compose and promtool accept their files, and each address and path leads to its target. No container runs."""
    require("docker-compose", "promtool")
    resolved = sandbox.run(f"docker-compose -f {DEPLOY}/compose.yaml --profile monitoring config --format json")
    services = json.loads(resolved)["services"]
    mounts = services["prometheus"]["volumes"] + services["grafana"]["volumes"]
    paths = {mount["target"]: Path(mount["source"]) for mount in mounts if mount["type"] == "bind"}
    files = {target: yaml.safe_load(path.read_text()) for target, path in paths.items()}

    sandbox.run(f"promtool check config {paths['/etc/prometheus/prometheus.yml']}")
    prometheus = files["/etc/prometheus/prometheus.yml"]
    assert files[f"/etc/prometheus/{prometheus['rule_files'][0]}"]["groups"]
    nodes = [
        each["environment"]["RAFTCACHE_LISTEN__ADVERTISE"] + ":7402" for each in services.values() if "hostname" in each
    ]
    assert [{"targets": nodes}] == prometheus["scrape_configs"][0]["static_configs"]

    (source,) = files["/etc/grafana/provisioning/datasources/raftcache.yaml"]["datasources"]
    assert f"http://prometheus:{services['prometheus']['ports'][0]['target']}" == source["url"]
    (provider,) = files["/etc/grafana/provisioning/dashboards/raftcache.yaml"]["providers"]
    home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert Path(provider["options"]["path"]) == Path(home).parent
    assert [source["type"]] == [
        each["query"] for each in files[home]["templating"]["list"] if each["type"] == "datasource"
    ]
