#!/usr/bin/env bash
# Usage: print_versions.sh PYTHON
#
# Prints the versions of Python and of the main dependencies, so that a log says what was tested.
set -euo pipefail

"$1" - <<'END'
import platform
from importlib.metadata import version

names = "pip grpcio protobuf lmdb crc32c msgspec structlog uvloop pytest hypothesis mypy ruff import-linter".split()
print("setup: python " + platform.python_version(), *(f"{name} {version(name)}" for name in names), sep=", ")
END
