"""The files of a release install without a compiler, and serve.

`make test-release` installs the tools and builds the files that the tests marked `long` need. They download packages.
"""

import json
import os
import platform
import re
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from pathlib import Path

import pytest
import yaml

from raftcache.version import BUILD, VERSION
from tests.framework.sources import TOP, tracked

PROJECT = tomllib.loads((TOP / "pyproject.toml").read_text())
CIBUILDWHEEL = PROJECT["tool"]["cibuildwheel"]
PYTHONS = [each.split()[-1] for each in PROJECT["project"]["classifiers"] if "Python :: 3." in each]
ARCHITECTURES = ("x86_64", "aarch64")
TOOLS = TOP / ".venv-release" / "bin"
PURE_WHEEL = TOP / "dist" / f"raftcache-{VERSION}-py3-none-any.whl"
WORKFLOWS = {path.stem: yaml.safe_load(path.read_text()) for path in (TOP / ".github" / "workflows").iterdir()}


def run(*command: str | Path, programs: Path = TOOLS) -> str:
    """Runs a command with `programs` first on the path, and returns its output. It cannot import this tree's package."""
    environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": ""}
    return subprocess.check_output(command, cwd=TOP, env=environment, text=True)


def python_tag(version: str) -> str:
    """Returns the name that wheels have for a version of CPython: cp311 for 3.11."""
    return "cp" + version.replace(".", "")


def install(wheel: Path, environment: Path) -> Path:
    """Installs a wheel into a new virtual environment as cibuildwheel does, and returns the folder of its programs."""
    run(sys.executable, "-m", "venv", environment)
    programs = environment / "bin"
    run("sh", "-c", CIBUILDWHEEL["before-test"].format(project="."), programs=programs)
    run("pip", "install", "--no-index", wheel, programs=programs)
    return programs


def test_workflows_can_only_read() -> None:
    """Without write permissions and secrets they can publish nothing, and neither can an action or package that they run."""
    for workflow in WORKFLOWS.values():
        assert {"contents": "read"} == workflow["permissions"]
        assert [] == [name for name, job in workflow["jobs"].items() if "permissions" in job]
        assert "secrets" not in str(workflow)


def test_release_workflow_builds_for_every_supported_python() -> None:
    """Whoever adds a Python to the package's classifiers adds its wheels."""
    matrix = WORKFLOWS["release"]["jobs"]["wheel"]["strategy"]["matrix"]
    assert {"python": [python_tag(each) for each in PYTHONS], "arch": list(ARCHITECTURES)} == matrix


@pytest.mark.slow
def test_smoke_test_passes_on_this_build() -> None:
    """A change that breaks it shows now, and not at the next release. It is read from standard input, as in the image."""
    subprocess.run([sys.executable, "-", BUILD], input=(TOP / "deploy" / "smoke_test.py").read_bytes(), check=True)


@pytest.mark.long
def test_sbom_has_the_release_and_every_locked_dependency() -> None:
    """Scanners find a package by its package URL."""
    sbom = json.loads((TOP / "dist" / f"raftcache-{VERSION}.cdx.json").read_text())
    locked = re.findall(r"(?m)^(\S+)==(\S+)", (TOP / "requirements" / "server.txt").read_text())
    assert ["raftcache", VERSION] == [sbom["metadata"]["component"][field] for field in ("name", "version")]
    assert {f"pkg:pypi/{name}@{version}" for name, version in locked} == {each["purl"] for each in sbom["components"]}


@pytest.mark.long
def test_cibuildwheel_selects_every_supported_platform() -> None:
    """It also refuses a configuration with an unknown option."""
    selected = run("cibuildwheel", "--print-build-identifiers", "--archs", ",".join(ARCHITECTURES)).split()
    assert {f"{python_tag(each)}-manylinux_{arch}" for each in PYTHONS for arch in ARCHITECTURES} == set(selected)


@pytest.mark.long
@pytest.mark.parametrize("lock", ["server", "dev"])
@pytest.mark.parametrize("arch", ARCHITECTURES)
@pytest.mark.parametrize("python", PYTHONS)
def test_every_locked_dependency_has_a_wheel(python: str, arch: str, lock: str, tmp_path: Path) -> None:
    """Neither a host nor the build of a release compiles another project's package."""
    target = [f"--python-version={python}", f"--python-platform={arch}-{CIBUILDWHEEL[f'manylinux-{arch}-image']}"]
    options = ["--dry-run", f"--python={sys.executable}", f"--target={tmp_path}", "--only-binary=:all:"]
    run("uv", "pip", "install", *target, *options, "--require-hashes", "-r", f"requirements/{lock}.txt")


@pytest.mark.long
def test_wheel_from_the_sdist_has_every_file_of_the_package() -> None:
    """`make dist` builds the pure wheel from the sdist, so a file that either one leaves out is missing here."""
    help_pages = {TOP / "raftcache" / page.relative_to(TOP) for page in tracked("docs/*.md", "CHANGELOG.md")}
    with zipfile.ZipFile(PURE_WHEEL) as wheel:
        packed = {TOP / name for name in wheel.namelist() if ".dist-info/" not in name}
    assert {*tracked("raftcache/*"), *help_pages} == packed


@pytest.mark.long
def test_pure_wheel_serves_but_does_not_pass_as_compiled(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The second half is the canary of the test that cibuildwheel runs."""
    programs = install(PURE_WHEEL, tmp_path)
    assert str(tmp_path) in run("python", "deploy/smoke_test.py", "interpreted", programs=programs)
    with pytest.raises(subprocess.CalledProcessError):
        run("sh", "-c", CIBUILDWHEEL["test-command"].format(project="."), programs=programs)
    assert "the nodes run the interpreted build" in capfd.readouterr().err


@pytest.mark.long
def test_compiled_wheel_is_manylinux_and_serves(tmp_path: Path) -> None:
    """The wheel of `make native` goes through the steps that follow the build in cibuildwheel."""
    tag = python_tag(sysconfig.get_python_version())
    wheel = TOP / "dist" / f"raftcache-{VERSION}-{tag}-{tag}-linux_{platform.machine()}.whl"
    # Without a patcher, the repair fails if the wheel needs a library that manylinux does not guarantee.
    run("auditwheel", "repair", "--patcher=none", "--wheel-dir", tmp_path, wheel)
    (repaired,) = tmp_path.glob("*manylinux*.whl")
    programs = install(repaired, tmp_path / "venv")
    assert str(tmp_path) in run("sh", "-c", CIBUILDWHEEL["test-command"].format(project="."), programs=programs)
