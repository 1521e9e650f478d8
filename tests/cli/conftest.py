"""The fixtures that run the command line."""

from tests.framework.cli.fixtures import admin, cluster, here, run, shell, state_home

__all__ = ["admin", "cluster", "here", "run", "shell", "state_home"]
