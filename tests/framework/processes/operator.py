"""Plays an operator who runs a command against a real cluster, and restarts the nodes that the command asks for."""

import subprocess
import sys
from collections.abc import Callable

from tests.framework.processes.cluster import Cluster, Node
from tests.framework.processes.releases import ORDER


def operate(cluster: Cluster, *words: str, install: Callable[[Node], None] = lambda node: None) -> str:
    """Runs a `raftcache` command, which must succeed, and returns its output. Each node that it asks to restart is
    stopped, passed to `install`, and started.
    """
    first = next(node for node in cluster.nodes if node.running)
    command = [sys.executable, "-m", "raftcache.cli", *words, "--endpoints", first.address, "--timeout", "180s"]
    said, waiting = "", {node.name: node for node in cluster.nodes}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            for line in process.stdout or ():
                said += line
                if (order := ORDER.search(line)) and (node := waiting.pop(order[1], None)):
                    assert 0 == node.stop(), node.tail()
                    install(node)
                    node.start()
            assert 0 == process.wait(), said
        finally:
            process.kill()
    return said
