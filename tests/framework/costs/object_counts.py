"""Runs `raftcache` so that a test can watch its objects: use it as `Node.module`.

It keeps the file `objects.json` beside the ready file up to date, with the number of objects of each class that the
garbage collector could free. Its full collections are always due.
"""

import gc
import json
import runpy
import sys
from collections import Counter
from pathlib import Path

from raftcache.server.system import memory


def write_counts(phase: str, details: dict[str, int]) -> None:
    if phase == "stop" and details["generation"] == 2:
        new = Path(sys.argv[sys.argv.index("--ready-file") + 1]).with_name("objects.new")
        new.write_text(json.dumps(Counter(type(each).__name__ for each in gc.get_objects())))
        new.replace(new.with_suffix(".json"))


if __name__ == "__main__":
    memory.COLLECTION_INTERVAL_NS_MIN = memory.COLLECTION_INTERVAL_FACTOR = 0
    gc.callbacks.append(write_counts)
    runpy.run_module("raftcache.cli", run_name="__main__")
