"""The fixtures that run the command line."""

from tests.framework.cli.fixtures import admin, cluster, run, shell, state_home

__all__ = ["admin", "cluster", "run", "shell", "state_home"]
