"""Runs commands in a process that can import only what the extra `cli` installs.

Each line of standard input has the arguments and the input of a command as JSON. The response is a line with its exit
code and its output.
"""

import json
import sys
import tomllib
from importlib import metadata
from pathlib import Path

from click.testing import CliRunner
from packaging.requirements import Requirement


def hide_other_packages(*extras: str) -> None:
    """Makes every package unimportable that neither the client nor one of the `extras` depends on."""
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    required = project["dependencies"] + [each for extra in extras for each in project["optional-dependencies"][extra]]
    installed = {"raftcache"}
    for requirement in map(Requirement, required):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            distribution = metadata.distribution(requirement.name)
            installed.add(distribution.name)
            required += distribution.requires or ()
    for package, distributions in metadata.packages_distributions().items():
        if installed.isdisjoint(distributions) and package not in sys.stdlib_module_names:
            sys.modules.setdefault(package, None)


if __name__ == "__main__":
    hide_other_packages("cli")
    from raftcache.cli import main
    from raftcache.toolkit import endpoints

    endpoints.DEFAULT_ENDPOINT = sys.argv[1]
    for line in sys.stdin:
        result = CliRunner().invoke(main, *json.loads(line), catch_exceptions=False)
        print(json.dumps([result.exit_code, result.output]), flush=True)
