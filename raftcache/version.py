"""The release, and which build of it runs. `pyproject.toml` reads the release from here."""

from raftcache import ids

VERSION = "0.4.0.dev0"

BUILD = "compiled" if ids.__file__.endswith(".so") else "interpreted"
"""Whether mypyc compiled the hot path, to which `ids` belongs. Both builds behave the same; the compiled one is faster."""
