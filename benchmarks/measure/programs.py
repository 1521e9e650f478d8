"""The other programs that the benchmarks need: whether the path has them in the right version, and how to install them."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measure.machine import first_line


@dataclass(frozen=True)
class Program:
    """A program that a benchmark runs from the path."""

    command: str
    release: str
    """The leading parts of the required version, such as "3.5". If it is empty, any version will do."""
    how_to_install: str

    def problem(self) -> str:
        """Returns a message with advice if the program is missing or has another version, and otherwise ""."""
        version = version_in(first_line([self.command, "--version"]))
        if version and (not self.release or f"{version}.".startswith(f"{self.release}.")):
            return ""
        wanted = f"{self.command} {self.release}".strip()
        return f"{wanted} is needed, and the path has {version or 'none'}. {self.how_to_install}"


def version_in(text: str) -> str:
    """Returns the first version number in a text, such as "3.5.16", or "" if there is none."""
    found = re.search(r"\d+(\.\d+)+", text)
    return found[0] if found else ""


_INSTALL_VALKEY = "Run `micromamba create -p DIR -c conda-forge valkey-server=9`, and put DIR/bin on the path."

ETCD = Program(
    "etcd",
    "3.5",
    "On Debian 13, run `apt install etcd-server`. Elsewhere, unpack a 3.5 release from "
    "https://github.com/etcd-io/etcd/releases, and put its directory on the path.",
)
VALKEY_SERVER = Program("valkey-server", "9", _INSTALL_VALKEY)
VALKEY_BENCHMARK = Program("valkey-benchmark", "9", _INSTALL_VALKEY)
KVROCKS = Program(
    "kvrocks", "2", "Run `micromamba create -p DIR -c conda-forge kvrocks=2`, and put DIR/bin on the path."
)
C_COMPILER = Program("cc", "", "On Debian, run `apt install gcc`.")
PERF = Program("perf", "", "On Debian, run `apt install linux-perf`.")
HAPROXY = Program("haproxy", "", "On Debian, run `apt install haproxy`.")
REDIS_LIBRARIES = Program(
    str(Path(sys.prefix).with_name(".venv-redis") / "bin/python"),
    "",
    "Run `make bench-collections`, which installs it.",
)
"""The Python that has Celery and RQ. Its environment lies beside this one, also when the compiled copy runs."""
