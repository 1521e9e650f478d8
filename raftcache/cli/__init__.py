"""The `raftcache` command line.

- `main`: the root command, which finds subcommands and turns errors into exit codes.
- `suggestions`: names the command that an unknown one probably means.
- `debug`: the group `raftcache debug`, for the tools of experts.
- `shell`: `raftcache shell`, which runs many commands in one process.
- `shell_words`: splits its lines into words.
- `login`: `raftcache auth login`, `logout` and `profile`, which save clusters with credentials.
- `__main__`: makes `python -m raftcache.cli` work.
- `help`: `raftcache help` with the documentation, and `debug version`.
- `data`: commands on keys, such as `get`, `put`, `scan`, `watch` and `lock`.
- `transfer`: `export` and `import`, with files and with Redis.
- `cluster`: commands that show and change a running cluster, such as `status`, `init`, `node` and `shard`.
- `top`: `raftcache cluster top`, the live rates of a cluster.
- `auth`: commands that manage access control: `auth` with its `user`, `role` and `token`.
- `upgrade`: rolling restarts and upgrades.
- `backup`: commands for backups, and for recovery from the loss of a majority.
- `doctor`: health checks and support bundles.
- `server`: commands that run or inspect one node, such as `serve` and `debug verify`.
- `dev`: a development cluster on this machine.
- `terminal`: tables, colour, line width and redrawing.

Rules of this package:
- Results go to standard output; progress, notes and errors go to standard error. The exit code tells a script what it
  can do next.
- A command decides nothing that a node decides. It translates arguments into requests, waits, and prints the response.
- Imports stand at the top, because a command's module is loaded only when it runs. A function imports only what the
  `cli` extra lacks, such as the server, and what would slow the start of `--help`, `get`, `serve` or `debug`.
"""

import atexit
import gc
import sys

# A command allocates little beyond its imports, and none of that is garbage. The garbage collector took a fifth of its
# CPU time, half of that at exit. `serve` sets its own thresholds.
gc.set_threshold(100_000)
atexit.register(gc.freeze)

try:
    from raftcache.cli.main import main
except ModuleNotFoundError as error:
    if error.name != "click":
        raise
    # A client-only install has the entry point but not click. The message names no package index: users who followed it
    # would install whatever somebody has registered there under our name.
    sys.exit("raftcache: the command needs click; install the same wheel or source again with the extra [cli]")

__all__ = ["main"]
