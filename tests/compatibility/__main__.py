"""`make baselines`: records the baselines and fixtures of the release that the working tree will become."""

import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from packaging.version import Version

from raftcache.version import VERSION
from tests.compatibility import baselines, formats, json_output, public_api, stored
from tests.framework.sources import TOP

DESCRIBE = {
    "formats": formats.describe,
    "python": public_api.python_api,
    "settings": public_api.settings,
    "commands": public_api.commands,
}
"""The functions that return the baselines which need no cluster, by the names of their files."""


def is_released(version: str) -> bool:
    """Returns whether `version` is a release, or a development version of one that has a tag or a successor."""
    release = Version(version).base_version
    tags = subprocess.run(["git", "tag", "--list", f"v{release}"], cwd=TOP, capture_output=True, check=False).stdout
    has_successor = any(Version(each.name) > Version(release) for each in baselines.RELEASES)
    return not Version(version).is_devrelease or bool(tags) or has_successor


def compile_protocol() -> bytes:
    """Returns the gRPC protocol in the form with which `make proto-breaking` compares."""
    command = [Path(sys.executable).with_name("buf"), "build", "proto", "--exclude-source-info", "--exclude-imports"]
    return subprocess.check_output([*command, "--output", "-"], cwd=TOP)


@click.command()
@click.option("--force", is_flag=True, help="Replace those of a released version, too.")
def record(force: bool) -> None:
    """Record the baselines and fixtures of this version."""
    target = baselines.FOLDER / baselines.THIS_RELEASE
    if target.exists() and is_released(VERSION) and not force:
        raise click.ClickException(
            f"{target.name} is released, so its baselines stay. Set the next version in raftcache/version.py, with the "
            "suffix .dev0. If nobody has got this release yet, run `make baselines FORCE=1`."
        )
    with TemporaryDirectory() as scratch:
        release, node, commands = folders = [Path(scratch, name) for name in ("release", "node", "commands")]
        for folder in folders:
            folder.mkdir()
        (release / "protocol.binpb").write_bytes(compile_protocol())
        for name, describe in DESCRIBE.items():
            baselines.save(release, name, describe())
        baselines.save(release, "samples", formats.make_samples(formats.declared()))
        baselines.save(release, "json-output", json_output.describe(commands))
        stored.record(release, node)
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(release, target)
    click.echo(f"recorded {target.relative_to(TOP)}")


if __name__ == "__main__":
    record()
