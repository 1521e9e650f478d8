"""Builds what the deployments install: a Debian tree, raftcache's wheel, and the image of `deploy/Dockerfile`.

No image registry is needed, because the base images are Debian trees from debootstrap. A sandbox has no network, so the
locked Python packages are downloaded first, and served to the build from inside the sandbox.
"""

import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.framework.deploy_tools import BIN, TOP, run
from tests.framework.deployments.docker import start_docker
from tests.framework.deployments.sandbox import CACHE, Sandbox, open_sandbox, require
from tests.framework.sources import tracked

IMAGE = "raftcache:latest"
"""The name of the image in `Artifacts.image`."""
SOURCE = "source"
"""The name of the folder from which the image is built."""

DEBIAN_RELEASE, DEBIAN_PYTHON = "bookworm", "3.11"
DEBIAN_PACKAGES = {
    "debian": "python3-venv,python-is-python3,ca-certificates,openssl,systemd,dbus",
    "debian-compiler": "python3-venv,python-is-python3,python3-dev,gcc,libc6-dev",
}
"""The packages of each Debian tree, by the tree's name."""
BUILD_SECONDS = 5400
"""The time after which a build of the image counts as hung. Compiling takes ten minutes on two idle cores."""


@dataclass(frozen=True)
class Artifacts:
    """The files that a deployment installs."""

    image: Path
    """The archive that `docker save` has written of the image."""
    wheel: Path
    """The wheel of raftcache that is installed in the image."""
    packages: Path
    """A folder with the wheels of the server's locked dependencies."""


def debian_tree(name: str = "debian") -> Path:
    """Returns the root folder of a minimal Debian with the packages `DEBIAN_PACKAGES[name]`. Callers must not change it."""
    tree = CACHE / name
    if not tree.exists():
        require("debootstrap")
        partial = tree.with_suffix(".partial")
        shutil.rmtree(partial, ignore_errors=True)
        include = f"--include={DEBIAN_PACKAGES[name]}"
        run("unshare", "--mount", "debootstrap", "--variant=minbase", include, DEBIAN_RELEASE, partial)
        partial.rename(tree)
    return tree


def build_artifacts(directory: Path, wheel: str) -> Artifacts:
    """Builds the image from the working tree, and leaves the results in `directory`.

    `wheel` is the path of a ready wheel, "pure" for an interpreted one, or empty to let the Dockerfile compile one.
    """
    for path in tracked("*"):
        copy = directory / SOURCE / path.relative_to(TOP)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    return build_from_source(directory, wheel)


def build_from_source(directory: Path, wheel: str) -> Artifacts:
    """Like `build_artifacts`, for the tree of any release that is already in the folder `SOURCE` of `directory`."""
    source = directory / SOURCE
    (source / "dist").mkdir()
    packages = _download(source / "requirements/server.txt")
    if wheel == "pure":
        run("env", f"--chdir={source}", BIN / "hatchling", "build", "-t", "wheel", "-d", "dist")
    elif wheel:
        shutil.copy(wheel, source / "dist")
    else:
        _download(source / "requirements/dev.txt")

    with open_sandbox(directory) as sandbox:
        sandbox.start("packages", f"exec python -m http.server --bind 127.0.0.1 --directory {packages} 8000")
        start_docker(sandbox, CACHE / "docker")
        sandbox.wait_for(": < /dev/tcp/127.0.0.1/8000")
        arguments = {
            "BASE_IMAGE": _import_tree(sandbox, "debian"),
            "BUILD_IMAGE": _import_tree(sandbox, "debian" if wheel else "debian-compiler"),
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": "http://127.0.0.1:8000",
        } | ({"WHEEL_FROM": "dist"} if wheel else {})
        options = " ".join(f"--build-arg {name}={value}" for name, value in arguments.items())
        build = f"docker build -f {SOURCE}/deploy/Dockerfile --network host {options} {SOURCE}"
        sandbox.run(f"{build} -t {IMAGE}", seconds=BUILD_SECONDS)
        sandbox.run(f"{build} --target wheel --output wheel")
        sandbox.run(f"docker save -o image.tar {IMAGE}")
        sandbox.run("docker image prune --force; docker builder prune --force --keep-storage 3GB")
    (built,) = (directory / "wheel").glob("*.whl")
    return Artifacts(image=directory / "image.tar", wheel=built, packages=packages)


def _download(lock: Path) -> Path:
    """Downloads the wheels of a lock file for Debian's Python, and returns their folder."""
    folder = CACHE / "packages"
    downloaded = folder / lock.name
    if not downloaded.exists() or downloaded.read_text() != lock.read_text():
        options = ["--no-deps", f"--python-version={DEBIAN_PYTHON}", f"--dest={folder}"]
        run(sys.executable, "-m", "pip", "download", *options, "--require-hashes", "-r", lock)
        shutil.copy(lock, downloaded)
    return folder


def _import_tree(sandbox: Sandbox, name: str) -> str:
    """Turns the Debian tree `name` into an image unless Docker has it already, and returns the image's name."""
    image = f"localhost/{name}:{DEBIAN_RELEASE}"
    unused = "--exclude=./{var/cache/apt,var/lib/apt,usr/share/doc,usr/share/locale,usr/share/man}"
    sandbox.run(f"docker image inspect {image} || tar -C {debian_tree(name)} {unused} -c . | docker import - {image}")
    return image
