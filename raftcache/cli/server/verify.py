"""`raftcache debug verify`: reports what is damaged or lost in a data directory, and what to do about it."""

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from raftcache.cli.terminal import table
from raftcache.toolkit.exits import ExitCode
from raftcache.toolkit.output import Document, output_option, show

if TYPE_CHECKING:
    from raftcache.recovery.verify import DataDirectoryCheck

_LAST_RESORT = "If the other nodes have lost the same data, `raftcache debug recover DIR... --dry-run` shows what can be recovered."
ADVICE = {
    "sound": "No damage.",
    "repairs_itself": "Nothing is lost. Check the disk, then start the node: it repairs these files.",
    "needs_peers": f"Check the disk, then start the node: it fetches the lost data from the other replicas.\n{_LAST_RESORT}",
    "needs_replacing": "This node may have lost votes or acknowledged writes, and cannot rejoin as the same member.\n"
    "Start it while the other nodes are running: it quarantines these files and gets its data "
    "from the other nodes. If it does not start, replace it (see `raftcache help membership`).\n"
    f"{_LAST_RESORT}",
}
_NO_OTHER_REPLICA = (
    "No other node has a replica of {shards}, so starting the node cannot repair this. Check the disk, and stop all nodes.\n"
    "`raftcache debug recover DIR... --dry-run` shows what can be recovered from their data directories (see "
    "`raftcache help quorum-lost`).\n"
    "Alternatively, restore a backup (see `raftcache help backup`)."
)


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False))
@output_option
@click.pass_context
def verify(ctx: click.Context, directory: str, output: str) -> None:
    """Check a data directory for corruption.

    Use the directory of a stopped node, or a copy. The command reads the node's identity, log, hard state and
    checkpoints without changing them. It reports what is damaged, which data only other nodes still have, and what to
    do. The exit code is 0 if the directory is intact, and 5 if it is damaged.

    \b
    raftcache debug verify /var/lib/raftcache
    raftcache debug verify ./copy-of-n2 -o json
    """
    from raftcache.recovery.verify import DataDirectoryCheck
    from raftcache.server.system.process_count import node_directories

    nodes = {path: DataDirectoryCheck(path) for path in node_directories(directory.rstrip("/")).values()}
    texts = [
        f"{path}:\n{_report_text(found)}" if len(nodes) > 1 else _report_text(found) for path, found in nodes.items()
    ]
    show(output, "verify", _report_document(list(nodes.values())), "\n\n".join(texts))
    ctx.exit(ExitCode.UNHEALTHY if any(found.verdict for found in nodes.values()) else ExitCode.OK)


def _advice(nodes: list["DataDirectoryCheck"]) -> str:
    """Returns what an operator should do about the worst damage in these data directories."""
    if shards := sorted(shard for found in nodes for shard in found.lost_without_other_replica()):
        names = ", ".join(map(str, shards))
        return _NO_OTHER_REPLICA.format(shards=f"shard {names}" if len(shards) == 1 else f"the shards {names}")
    return ADVICE[max(found.verdict for found in nodes).name.lower()]


def _report_document(nodes: list["DataDirectoryCheck"]) -> Document:
    """Returns the report on these data directories as one JSON document, with the worst of their verdicts."""
    verdict = max(found.verdict for found in nodes).name.lower()
    damage = [{"file": path, "reason": reason} for found in nodes for path, reason in found.damage]
    replicas = [
        {name: value if name == "shard" else str(value) for name, value in asdict(each).items()}
        for found in nodes
        for each in found.replicas
    ]
    return {"verdict": verdict, "advice": _advice(nodes), "damage": damage, "replicas": replicas}


def _report_text(found: "DataDirectoryCheck") -> str:
    rows = [
        [
            "?" if each.shard is None else each.shard,
            *(cell or "-" for cell in (each.replica, each.checkpoint, each.log_end, each.reaches, each.lost)),
        ]
        for each in found.replicas
    ]
    replicas = table(["SHARD", "REPLICA", "CHECKPOINT", "LOG END", "REACHES", "LOST HERE"], rows)
    damage = [f"damaged: {reason}" for _, reason in found.damage]
    return "\n".join([replicas, "", *damage, _advice([found])])
