"""Runs `raftcache` without garbage collections, so that a test can watch its objects: use it as `Node.module`.

It needs no weak references, which the classes of the compiled build lack.
"""

import ctypes
import gc
import json
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path

from raftcache.server.system.garbage_collector import GarbageCollector
from tests.framework.processes.cluster import Node, wait_until

_ARRAY_TYPES = [ctypes.c_char * size for size in range(1, 1025)]
"""ctypes caches these classes only until the next collection, so they would look like new garbage in each count."""


def count_objects(node: Node) -> tuple[Counter[str], Counter[str]]:
    """Returns two counts by class: the node's live objects that are not frozen, and the garbage that reference counting
    has left since the last call.
    """
    file = node.ready_file.with_name("objects.json")
    file.unlink(missing_ok=True)
    node.send(signal.SIGRTMIN)
    wait_until(file.exists, "the node to count its objects")
    live, garbage = json.loads(file.read_text())
    return Counter(live), Counter(garbage)


def _write_counts(*_: object) -> None:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    garbage = Counter(type(each).__name__ for each in gc.garbage)
    gc.garbage.clear()
    gc.collect()
    new = Path(sys.argv[sys.argv.index("--ready-file") + 1]).with_name("objects.new")
    new.write_text(json.dumps([Counter(type(each).__name__ for each in gc.get_objects()), garbage]))
    new.replace(new.with_suffix(".json"))


if __name__ == "__main__":
    gc.enable = gc.disable
    gc.disable()
    GarbageCollector.maybe_collect = lambda _: None
    signal.signal(signal.SIGRTMIN, _write_counts)
    runpy.run_module("raftcache.cli", run_name="__main__")
