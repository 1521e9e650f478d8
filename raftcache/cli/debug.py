"""`raftcache debug`: the group of the tools that daily work does not need. `main.SUBCOMMANDS` lists them."""

import click


@click.group()
def debug() -> None:
    """Report a bug, run a benchmark, or inspect and rescue data.

    `verify`, `log` and `recover` read data directories directly, so they do not need a running cluster.

    \b
    raftcache debug bundle
    raftcache debug verify /var/lib/raftcache
    """
