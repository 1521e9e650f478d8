"""The Helm chart on a real Kubernetes, driven by the commands and values of `docs/how-to/operations/kubernetes.md`."""

import base64
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from raftcache.formats import feature_level
from raftcache.toolkit.exits import ExitCode
from raftcache.version import VERSION
from tests.compatibility import older_release
from tests.framework.deploy_tools import TOP
from tests.framework.deployments.artifacts import SOURCE, Artifacts, build_from_source
from tests.framework.deployments.kubernetes import import_image, start_kubernetes
from tests.framework.deployments.sandbox import Sandbox
from tests.framework.deployments.scenario import (
    LOAD,
    clients_writing,
    documented,
    node_ids,
    run_scenario,
    start_s3,
    wait_until_healthy,
)

pytestmark = pytest.mark.deploy

CHART = "deploy/helm/raftcache"
APPLICATION = """
from celery import Celery
from django.core.cache import cache

app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task
def read(key):
    return cache.get(key)
"""
PING_THROUGH_SENTINEL = """
import os, redis
options = {"username": "web", "password": os.environ["RAFTCACHE_PASSWORD"], "ssl": True, "ssl_ca_certs": "ca.crt"}
assert redis.Sentinel([("raftcache", 26379)], sentinel_kwargs=options).master_for("mymaster", **options).ping()
"""
APPLICATION_PYTHON = f"DJANGO_SETTINGS_MODULE=settings {TOP}/.venv-redis/bin/python"


def guide(heading: str) -> list[str]:
    """Returns the code blocks of a section of the guide."""
    return documented("how-to/operations/kubernetes.md", heading)


class HelmRelease:
    """The release `raftcache`, as a `Deployment` of the scenario."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.chart = CHART
        sandbox.run(re.sub(r"docker run --rm \S+", "raftcache", guide("Install")[1]))
        self.values: dict[str, Any] = yaml.safe_load(guide("Install")[2] + guide("On one machine")[0])
        self.values["clusterSettings"] = {"balance.after": "5s", "split.retention": "1m", "heal": True}

    def apply(self, **changes: Any) -> None:
        """Changes top-level values, and installs or upgrades the release."""
        self.values |= changes
        (self.sandbox.directory / "values.yaml").write_text(yaml.safe_dump(self.values))
        self.sandbox.run(guide("Install")[3].replace(CHART, self.chart))

    def objects(self, kind: str, components: str) -> dict[str, Any]:
        """Returns the Kubernetes objects of one kind that belong to these components, by name."""
        listed = self.sandbox.run(f"kubectl get {kind} -l 'app.kubernetes.io/component in ({components})' -o json")
        return {each["metadata"]["name"]: each for each in json.loads(listed)["items"]}

    def pod_ids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.objects("pods", "server").values()}

    def secrets(self) -> dict[str, dict[str, str]]:
        return {name: secret["data"] for name, secret in self.objects("secrets", "user, tls").items()}

    def password(self, user: str) -> str:
        return base64.b64decode(self.secrets()[f"raftcache-user-{user}"]["password"]).decode()

    def install(self) -> None:
        self.apply()
        self.sandbox.run(guide("Connect an application")[1])
        self.sandbox.environment |= {
            "RAFTCACHE_ENDPOINTS": "raftcache:7400",
            "RAFTCACHE_CA": "ca.crt",
            "RAFTCACHE_USER": "admin",
            "RAFTCACHE_PASSWORD": self.password("admin"),
            # Each URL gets a connection, so that every pod has some.
            "REDIS_URLS": f"rediss://web:{self.password('web')}@raftcache:6379/0?ssl_ca_certs=ca.crt " * 16,
        }

    def restart(self) -> None:
        pods, secrets = self.pod_ids(), self.secrets()
        self.apply(settings={"limits": {"value_bytes_max": "2MiB"}})
        assert (set(), secrets) == (pods & self.pod_ids(), self.secrets())

    def lose_volume(self) -> None:
        self.sandbox.run(*guide("Replace a lost volume"))

    def grow(self) -> None:
        pods = self.pod_ids()
        self.apply(replicaCount=4)
        assert pods < self.pod_ids()

    def back_up(self) -> None:
        assert "encrypted with the key" in self.sandbox.run(guide("Back up")[0])

    def restore(self) -> None:
        self.sandbox.run(*guide("Restore the whole cluster"))


@pytest.fixture
def release(sandbox: Sandbox, artifacts: Artifacts) -> Iterator[HelmRelease]:
    """A release that is not installed yet, in a Kubernetes that admits only pods of the `restricted` security level."""
    start_kubernetes(sandbox, artifacts.image)
    sandbox.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    yield HelmRelease(sandbox)
    sandbox.attempt("kubectl get pods,events > kubectl.log")


def test_the_chart_goes_from_install_to_restore(sandbox: Sandbox, release: HelmRelease) -> None:
    """Clients of the Service see no error and lose no write, and their passwords and authority stay valid throughout."""
    release.values["shards"] = 3
    run_scenario(sandbox, release)


def test_the_previous_release_is_upgraded_rolled_back_and_upgraded_again(
    sandbox: Sandbox, release: HelmRelease, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """It starts from that release's own chart and image with a million keys. Clients see no error and lose no write."""
    directory = tmp_path_factory.mktemp("older")
    chart = older_release.export(directory / SOURCE) / CHART
    older = yaml.safe_load((chart / "Chart.yaml").read_text())["appVersion"]
    import_image(sandbox, build_from_source(directory, "pure").image, older)

    def versions_and_level(step: str) -> tuple[set[str], int]:
        """Also asserts that no node has crashed, or has come back without its data."""
        status = wait_until_healthy(sandbox, step)
        assert first_ids == node_ids(status)
        for name, pod in release.objects("pods", "server").items():
            assert {0} == {each["restartCount"] for each in pod["status"]["containerStatuses"]}
            log = sandbox.run(f"kubectl logs {name}")
            assert [] == [event for event in older_release.HARMFUL_EVENTS if event in log]
        return {node["version"] for node in status["nodes"]}, status["feature_level"]

    release.chart = str(chart)
    release.install()
    release.chart = CHART
    secrets = release.secrets()
    first_ids = node_ids(wait_until_healthy(sandbox, "the installation"))
    sandbox.run(f"{LOAD} fill grpc")
    versions, level = versions_and_level("the filling")
    assert ({older}, True) == (versions, level < feature_level.NEWEST)
    with clients_writing(sandbox, "the upgrade"):
        release.apply()
        assert ({VERSION}, level) == versions_and_level("the first upgrade")
        sandbox.run("helm rollback raftcache --wait --timeout 15m")
        assert ({older}, level) == versions_and_level("the rollback")
        release.apply()
        sandbox.run(*guide("Change the cluster"))
        assert ({VERSION}, feature_level.NEWEST) == versions_and_level("the second upgrade")
        for name in release.objects("pods", "server"):
            sandbox.wait_for(f"""kubectl logs {name} | grep state_converted | grep -E 'shard"?[:=] ?1'""")
        release.restart()
        assert ({VERSION}, feature_level.NEWEST) == versions_and_level("a restart at the new level")
        release.back_up()
    assert secrets == release.secrets()


def test_django_and_celery_work_by_the_guide(sandbox: Sandbox, release: HelmRelease) -> None:
    """They outlive a killed pod, their hits are counted, and a FLUSHALL is undone from a scheduled backup in S3."""
    _, secret, values = guide("Back up")
    backup = yaml.safe_load(values)["backup"] | {"every": "1m", "keep": 100}
    backup["s3"]["endpoint"] = start_s3(sandbox, "backups")["AWS_ENDPOINT_URL"]
    sandbox.run(secret.replace("...", "test"))
    release.values["backup"] = backup
    release.install()
    (sandbox.directory / "settings.py").write_text(*guide("Django and Celery"))
    (sandbox.directory / "tasks.py").write_text(APPLICATION)
    python = guide("Connect an application")[1] + APPLICATION_PYTHON
    sandbox.start("celery", f"{python} -m celery --app tasks worker --pool solo")
    read_in_worker = f"""{python} -c 'from tasks import *; print(read.delay("greeting").get(timeout=300))'"""

    sandbox.run(f"""{python} -c 'from tasks import *; cache.set("greeting", "hello", None)'""")
    assert "hello\n" == sandbox.run(read_in_worker)
    listed = json.loads(sandbox.run(f"{guide('Find the hit ratio')[0].strip()} -o json"))["namespaces"]
    assert [("1", "s3fifo")] == [(each["hits"], each["eviction"]) for each in listed if each["name"] == "redis-0"]

    count_backups = f"kubectl exec deploy/raftcache-backup -- raftcache backup list {backup['s3']['url']} | wc -l"
    sandbox.wait_for(count_backups)
    before = int(sandbox.run(count_backups))
    with clients_writing(sandbox, "the kill"):
        sandbox.run(*guide("Kill a node"))
    assert "hello\n" == sandbox.run(read_in_worker)
    sandbox.run(f"{python} -c '{PING_THROUGH_SENTINEL}'")

    sandbox.wait_for(f"[ $({count_backups}) -ge {before + 2} ]")
    look, restore = (block.replace("/backups", backup["s3"]["url"]) for block in guide("Undo a mistake"))
    sandbox.run(f"{python} -c 'from tasks import *; cache._cache.get_client().flushall()'")
    assert "None\n" == sandbox.run(f"""{python} -c 'from tasks import *; print(cache.get("greeting"))'""")
    (time,) = set(re.findall(r"restore_before=(\S+)", sandbox.run(look)))
    sandbox.run(restore.replace("TIME", time))
    assert "hello\n" == sandbox.run(read_in_worker)


def test_shrinking_moves_the_data_or_fails(sandbox: Sandbox, release: HelmRelease) -> None:
    """Four pods become three under load, but never two, and a rollback brings the fourth back on its old volume."""
    release.values |= {"replicaCount": 4, "backup": {"enabled": False}}
    release.install()
    assert all(
        node["replicas"] or node["catalog_voter"] for node in wait_until_healthy(sandbox, "the installation")["nodes"]
    )
    with clients_writing(sandbox, "the shrinking"):
        release.apply(replicaCount=3)
        assert 3 == len(wait_until_healthy(sandbox, "the shrinking")["nodes"])
        with pytest.raises(AssertionError, match="too few hosts would be left"):
            release.apply(replicaCount=2)
        assert 3 == release.objects("statefulsets", "server")["raftcache"]["spec"]["replicas"]
        sandbox.run("helm rollback raftcache 1 --wait --timeout 15m")
        assert 4 == len(wait_until_healthy(sandbox, "the rollback")["nodes"])


def test_users_follow_the_values_and_data_outlives_the_release(sandbox: Sandbox, release: HelmRelease) -> None:
    """On one pod with two nodes and no TLS, upgrades change rights and passwords, and delete only the chart's users."""

    def shop(*access: str) -> dict[str, Any]:
        return {"shop": {"keys": [{"access": list(access), "namespace": "default", "prefix": "shop:"}]}}

    def exit_code(user: str, password: str, command: str) -> int:
        options = f"--endpoints raftcache:7400 --allow-plaintext --user {user} --timeout 60s"
        return sandbox.attempt(f"RAFTCACHE_PASSWORD={password} raftcache {command} {options}").returncode

    release.values |= {"replicaCount": 1, "processes": 2, "tls": {"enabled": False}}
    release.apply(roles=shop("read", "write"), users={"web": {"roles": ["shop", "readonly"]}, "old": {"roles": []}})
    first, second = release.password("web"), "a-password-of-my-own"
    assert 0 == exit_code("web", first, "put shop:cart 3")
    sandbox.run("kubectl exec raftcache-0 -- raftcache auth user add by-hand --no-password --timeout 60s")

    sandbox.run(f"kubectl create secret generic mine --from-literal=password={second}")
    release.values["backup"] = {"enabled": False}
    release.apply(roles=shop("read"), users={"web": {"roles": ["shop"], "existingSecret": "mine"}})
    for password, command in ((first, "get shop:cart"), (second, "put shop:cart 4"), (second, "get other")):
        assert ExitCode.PERMISSION == exit_code("web", password, command)
    users = json.loads(sandbox.run("kubectl exec raftcache-0 -- raftcache auth user list -o json"))["users"]
    assert {"admin", "helm", "web", "by-hand"} == {user["name"] for user in users}
    sandbox.run(*guide("Change the cluster"))
    with pytest.raises(AssertionError, match="cannot be lowered"):
        release.apply(processes=1)

    sandbox.run("helm uninstall raftcache --wait")
    release.apply(processes=2)
    assert 0 == exit_code("web", second, "get shop:cart")
