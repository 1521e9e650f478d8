"""`raftcache debug`: the group of the tools that daily work does not need. `main.SUBCOMMANDS` lists them."""

import click


@click.group()
def debug() -> None:
    """Report a bug, measure, and inspect or rescue data.

    `verify`, `log` and `recover` read data directories, and need no running cluster.

    \b
    raftcache debug bundle
    raftcache debug verify /var/lib/raftcache
    """
