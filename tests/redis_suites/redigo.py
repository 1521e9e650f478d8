"""Builds the Redigo program of the failover run from the code blocks that users read, with Debian's Go and libraries."""

import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.framework.golang import GO, SOURCES
from tests.redis_suites.packages import TOP

PAGE = TOP / "docs/how-to/applications/redis-clients.md"
TEMPLATE = TOP / "tests" / "redis_suites" / "programs" / "redigo" / "failover.go"
PLACEHOLDER = "// The documented configuration goes here."


def build_redigo_program(executable: Path, literals: Mapping[str, str]) -> None:
    """Builds the program. `literals` maps the page's strings, such as its addresses, to those of the test."""
    if not GO or not (SOURCES / "github.com" / "FZambia" / "sentinel").exists():
        raise SystemExit("Redigo needs the Go packages in requirements/debian-redis.txt")
    blocks = re.findall(r"^```go\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    configuration = "".join(block for block in blocks if "tlsConfig :=" in block or "sentinel.Sentinel" in block)
    for documented, actual in literals.items():
        configuration = configuration.replace(f'"{documented}"', f'"{actual}"')
    source = executable.with_suffix(".go")
    source.write_text(TEMPLATE.read_text().replace(PLACEHOLDER, configuration))
    # Debian installs the libraries in a GOPATH, and not as modules.
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(SOURCES.parent)}
    subprocess.run([GO, "build", "-o", executable, source], env=environment, check=True)
