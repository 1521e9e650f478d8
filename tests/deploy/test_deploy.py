"""The files in deploy/ pass their linters and agree with the code that they start."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from raftcache.config.load import load
from raftcache.config.ports import advertised
from tests.framework.deploy_tools import BIN, DEPLOY, TOP, UNIT, directives_of_the_unit, run
from tests.framework.network.admin_port import node_pages, serving
from tests.framework.network.certificates import Authority

# What Docker Compose and the image set for every node.
IMAGE = {"STATE_DIRECTORY": "/var/lib/raftcache"}


def compose() -> dict[str, dict[str, dict[str, object]]]:
    """The compose file, its anchors resolved."""
    document: dict[str, dict[str, dict[str, object]]] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    return document


@pytest.mark.slow
def test_the_dockerfile_satisfies_hadolint() -> None:
    """The Dockerfile passes hadolint."""
    run(BIN / "hadolint", "--config", DEPLOY / ".hadolint.yaml", DEPLOY / "Dockerfile")


@pytest.mark.slow
def test_yaml_satisfies_yamllint() -> None:
    """The YAML files pass yamllint without warnings."""
    run(
        BIN / "yamllint",
        "--strict",
        "-c",
        DEPLOY / ".yamllint",
        *sorted(DEPLOY.glob("*.yaml")),
        DEPLOY / ".hadolint.yaml",
        *sorted(DEPLOY.glob("helm/*/*.yaml")),
        DEPLOY / "monitoring",
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["raftcache.service", "raftcache-backup.service"])
def test_systemd_accepts_the_unit(name: str, tmp_path: Path) -> None:
    """`systemd-analyze verify` knows every directive; only the path of the program is ours to replace."""
    if not shutil.which("systemd-analyze"):
        pytest.skip(f"NOT CHECKED: deploy/{name}, because this machine has no systemd-analyze")
    unit = tmp_path / name
    unit.write_text(re.sub(r"^ExecStart=\S+", "ExecStart=/bin/true", (DEPLOY / name).read_text(), flags=re.MULTILINE))
    assert "" == run("systemd-analyze", "verify", unit)


@pytest.mark.parametrize("name", ["raftcache.service", "raftcache-backup.service"])
def test_a_system_call_that_the_unit_forbids_seems_not_to_exist(name: str) -> None:
    """By default systemd kills the process, and the C library falls back to an older call only after ENOSYS."""
    assert ["ENOSYS"] == re.findall(r"^SystemCallErrorNumber=(.*)$", (DEPLOY / name).read_text(), flags=re.MULTILINE)


def test_the_unit_speaks_of_readiness_exactly_if_the_server_does() -> None:
    """The unit has `Type=notify` exactly if the server sends READY=1."""
    servers = [path for path in (TOP / "raftcache" / "server").rglob("*.py") if path.name != "systemd.py"]
    told = any(re.search(r"import systemd|system\.systemd|systemd\.notify", path.read_text()) for path in servers)
    assert told == ("Type=notify" in UNIT.read_text()), "set Type=notify and WatchdogSec= in deploy/raftcache.service"


def environment_of_the_unit() -> dict[str, str]:
    """The variables that systemd gives the node (systemd.exec(5)), as far as they concern its settings."""
    unit = directives_of_the_unit()
    given = dict(line.replace("%S", "/var/lib").split("=", 1) for line in unit["Environment"])
    return given | {"STATE_DIRECTORY": f"/var/lib/{unit['StateDirectory'][0]}"}


def environment_of_the_image() -> dict[str, str]:
    """The variables that the last stage of the Dockerfile sets."""
    stage = (DEPLOY / "Dockerfile").read_text().rpartition("\nFROM ")[2].replace("\\\n", "")
    return dict(word.split("=", 1) for line in re.findall(r"^ENV (.*)", stage, re.MULTILINE) for word in line.split())


@pytest.mark.parametrize("environment", [environment_of_the_unit, environment_of_the_image])
def test_the_settings_file_outranks_the_defaults_of_unit_and_image(
    environment: Callable[[], dict[str, str]], tmp_path: Path
) -> None:
    """A variable RAFTCACHE_SECTION__KEY would silently win over what the operator has written."""
    settings = tmp_path / "raftcache.toml"
    settings.write_text('[node]\ndata_dir = "/mnt/ssd/raftcache"\n')
    assert load(path=settings) == load(path=settings, environ=environment())
    assert "/var/lib/raftcache" == load(environ=environment()).node.data_dir
    assert [] == [name for name in environment() if name.startswith("RAFTCACHE_")]


def test_the_unit_can_use_files_that_the_operator_gives_to_its_user() -> None:
    """A dynamic user can own no data directory and read no key, and credentials are copied only once, at the start."""
    unit = directives_of_the_unit()
    assert (["raftcache"], ["full"]) == (unit.get("User"), unit["ProtectSystem"])
    assert set() == {"DynamicUser", "LoadCredential"} & unit.keys()


@pytest.mark.slow
def test_wrong_settings_are_not_tried_again(tmp_path: Path) -> None:
    """systemd restarts `serve` after every failure except the exit status for invalid settings."""
    settings = tmp_path / "raftcache.toml"
    settings.write_text("[limits]\nno_such_setting = 1\n")
    served = subprocess.run(
        [str(BIN / "raftcache"), "serve", "--config", str(settings)], capture_output=True, text=True, check=False
    )
    assert "no_such_setting" in served.stderr
    assert f"RestartPreventExitStatus={served.returncode}\n" in UNIT.read_text()
    assert "Restart=on-failure\n" in UNIT.read_text()


@pytest.mark.parametrize("name", ["n1", "n2", "n3", "n4"])
def test_each_node_of_the_compose_file_has_settings_that_load(name: str) -> None:
    """Each node of the Compose file has valid settings, with the addresses that the other nodes use."""
    service = compose()["services"][name]
    environment = service["environment"]
    assert isinstance(environment, dict)
    config = load(environ={**IMAGE, **environment})
    assert (f"{name}:7400", f"{name}:7401") == (advertised(config.listen, "client"), advertised(config.listen, "peer"))
    assert name == service["hostname"]


def test_the_compose_file_publishes_ports_on_loopback_only() -> None:
    """The Compose file publishes ports only on loopback, because it has no TLS."""
    for service in compose()["services"].values():
        ports = service.get("ports", [])
        assert isinstance(ports, list)
        assert all(port.startswith("127.0.0.1:") for port in ports)


def test_the_cluster_is_made_of_the_nodes_that_are_started() -> None:
    """The Compose file initialises the cluster with the peer addresses of all three nodes."""
    services = compose()["services"]
    nodes = [name for name, service in services.items() if "hostname" in service and "profiles" not in service]
    assert nodes == re.findall(r"(\w+):7401", str(services["init"]["entrypoint"]))


def test_the_image_sets_what_the_tests_here_take_for_granted() -> None:
    """The image sets the data directory, a user that is not root, and a stop signal that drains the node."""
    text = (DEPLOY / "Dockerfile").read_text()
    for name, value in IMAGE.items():
        assert f"{name}={value}" in text
    assert "USER 10001:10001" in text
    assert "STOPSIGNAL SIGTERM" in text


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
async def test_the_health_check_of_the_image_works_with_and_without_tls(has_tls: bool, tmp_path: Path) -> None:
    """One certificate switches the admin port to HTTPS too. The check fails once the port is closed."""
    (command,) = re.findall(r"^ +CMD (.*)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    cert, key = Authority().issue("n1").write(tmp_path / "n1")

    async def check(number: int) -> int:
        url = environment_of_the_image()["HEALTHCHECK_URL"].replace("7402", str(number))
        arguments = [sys.executable, *json.loads(command)[1:]]
        return await asyncio.to_thread(subprocess.call, arguments, env={"HEALTHCHECK_URL": url})

    config = load(flags={"tls.cert": f"admin={cert}", "tls.key": key} if has_tls else {})
    async with serving(node_pages(), config) as port:
        assert 0 == await check(port.address[1])
    assert 1 == await check(port.address[1])


def test_every_file_for_the_image_exists_and_is_sent_to_the_builder() -> None:
    """Every file that the Dockerfile copies exists and is not excluded by the ignore file."""
    dockerfile, ignore = (DEPLOY / "Dockerfile").read_text(), (DEPLOY / "Dockerfile.dockerignore").read_text()
    for line in re.findall(r"^COPY (?!--from)(.+) \S+$", dockerfile, flags=re.MULTILINE):
        for source in line.split():
            assert source == "dist/*.whl" or (TOP / source).exists(), source
            assert f"!{source}\n" in ignore, source


def test_ci_runs_what_a_person_runs() -> None:
    """CI is one executable script that calls `make check` and fails when that fails."""
    script = TOP / ".ci" / "run"
    assert os.access(script, os.X_OK)
    text = script.read_text()
    assert "set -euo pipefail" in text
    assert "make check" in text
