"""The release number, and whether this is the compiled build. `pyproject.toml` reads the release from here."""

from raftcache.model import ids

VERSION = "0.7.0.dev0"

BUILD = "compiled" if ids.__file__.endswith(".so") else "interpreted"
""""compiled" if mypyc compiled the hot path, to which `ids` belongs, and otherwise "interpreted". Both builds behave
the same; the compiled one is faster.
"""
