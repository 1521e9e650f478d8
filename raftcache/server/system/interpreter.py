"""Checks that the Python interpreter is fit to run a node."""

import sys

from raftcache.errors import ConfigError


def require_assertions() -> None:
    """Raises `ConfigError` under `python -O`, which strips the assertions that stop a replica before it harms data."""
    if sys.flags.optimize:
        raise ConfigError(
            "raftcache relies on assertions to check its invariants, but they are disabled in this interpreter: "
            "start it without -O and without PYTHONOPTIMIZE"
        )
