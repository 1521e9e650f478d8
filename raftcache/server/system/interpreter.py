"""Checks that the Python interpreter is fit to run a node."""

import sys

from raftcache.errors import ConfigError


def require_assertions() -> None:
    """Refuses to run under `python -O` or PYTHONOPTIMIZE.

    The invariants of consensus and storage are `assert`s, which stop a replica before it harms data. Without them it
    would go on. Raises: `ConfigError`.
    """
    if sys.flags.optimize:
        raise ConfigError(
            "raftcache checks its invariants with assertions, and this interpreter strips them: "
            "start it without -O and without PYTHONOPTIMIZE"
        )
