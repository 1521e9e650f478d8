"""The units in `deploy/` run under a real systemd, with the commands of `docs/how-to/operations/install.md`."""

import re
from functools import partial

import pytest

from tests.framework.deploy_tools import DEPLOY, TOP
from tests.framework.deployments.artifacts import Artifacts
from tests.framework.deployments.hosts import SystemdHosts
from tests.framework.deployments.sandbox import Sandbox
from tests.framework.deployments.scenario import documented, fill_in, run_scenario, start_s3

pytestmark = pytest.mark.deploy

blocks = partial(documented, "how-to/operations/install.md")
FIRST_HOSTS = ("h1", "h2", "h3")


class SystemdDeployment:
    """A cluster with TLS and passwords on hosts with systemd. The sandbox is the operator's own machine."""

    def __init__(self, sandbox: Sandbox, hosts: SystemdHosts, artifacts: Artifacts) -> None:
        self._sandbox = sandbox
        self._hosts = hosts
        self._artifacts = artifacts

    def install(self) -> None:
        self._sandbox.run(*blocks("Issue the certificates"))
        for host in FIRST_HOSTS:
            self._start_node(host)
        (create,) = blocks("Initialize the cluster")
        self._sandbox.run(create)
        password = self._sandbox.run("cat ada.password").strip()
        urls = [f"rediss://ada:{password}@{host}?ssl_ca_certs=certs/ca.crt" for host in FIRST_HOSTS]
        self._sandbox.environment.update(re.findall(r"(RAFTCACHE_\w+)=(\S+)", create), REDIS_URLS=" ".join(urls))

    def restart(self) -> None:
        before = self._values_of("InvocationID")
        self._sandbox.run(*blocks("Restart the hosts"))
        assert before.isdisjoint(self._values_of("InvocationID"))

    def lose_volume(self) -> None:
        self._hosts.run("h2", *blocks("Replace lost data"))

    def grow(self) -> None:
        certify, join = blocks("Add a host")
        self._sandbox.run(certify)
        self._start_node("h4")
        self._sandbox.run(join)

    def back_up(self) -> None:
        store = start_s3(self._sandbox, "bucket")
        self._sandbox.environment |= store
        create_token, start_service = blocks("Schedule backups")
        self._sandbox.run(create_token)
        self._hosts.copy("h1", "backup.key", "nightly.token", DEPLOY / "raftcache-backup.service")
        self._hosts.run("h1", fill_in(start_service, store))
        self._sandbox.wait_for("raftcache backup verify s3://bucket/cache --key-file backup.key")

    def restore(self) -> None:
        self._sandbox.run(*blocks("Restore a backup"))

    def _start_node(self, host: str) -> None:
        self._hosts.boot(host)
        self._hosts.copy(host, self._artifacts.wheel, self._artifacts.packages, TOP / "requirements" / "server.txt")
        self._hosts.run(host, "sha256sum *.whl server.txt > SHA256SUMS")
        (install,) = blocks("Install the package")
        self._hosts.run(host, f"export PIP_NO_INDEX=1 PIP_FIND_LINKS={self._artifacts.packages.name}\n{install}")
        self._hosts.copy(host, f"certs/node-{host}.*", "certs/ca.crt", DEPLOY / "raftcache.service")
        self._hosts.run(host, *blocks("Start the service"))

    def _values_of(self, name: str) -> set[str]:
        """Returns the values that a property of the node's unit has on the first three hosts."""
        return {self._hosts.run(host, f"systemctl show -P {name} raftcache") for host in FIRST_HOSTS}


def test_systemd_goes_from_install_to_restore(sandbox: Sandbox, artifacts: Artifacts) -> None:
    """Clients see no error and lose no write, no unit fails on the way, and a killed node is started again."""
    hosts = SystemdHosts(sandbox)
    try:
        run_scenario(sandbox, SystemdDeployment(sandbox, hosts, artifacts))
        hosts.run("h1", "systemctl reload raftcache; systemctl stop raftcache-backup")
        for host in FIRST_HOSTS:
            assert "Failed with result" not in hosts.run(host, "journalctl -u 'raftcache*'")

        hosts.run("h3", "systemctl kill --signal KILL raftcache")
        sandbox.wait_for("ssh h3 journalctl -u raftcache | grep 'Failed with result'")
        sandbox.wait_for("raftcache status --endpoint h3:7400")
    finally:
        sandbox.attempt("for host in h?; do ssh $host journalctl >> $host.log; done")
