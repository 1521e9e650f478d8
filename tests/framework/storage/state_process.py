"""A program that commits, takes checkpoints and installs snapshots on real files until it is killed.

    python -m tests.framework.storage.state_process DIRECTORY

It prints `promised <index>` whenever an index of the replica in DIRECTORY/data has become durable.
"""

import sys
from pathlib import Path
from random import Random

from tests.framework.storage.state_driver import Home, Replica


def main(directory: Path) -> None:
    (directory / "sender").mkdir()
    (directory / "data").mkdir()
    sender = Replica(Home.lmdb(directory / "sender")).bootstrap()
    replica = Replica(Home.lmdb(directory / "data")).bootstrap()
    random = Random(1)

    def write(to: Replica) -> None:
        for _ in range(random.randrange(1, 20)):
            to.put(b"key%d" % random.randrange(100), random.randbytes(300))
            to.commit()

    def promise() -> None:
        sys.stdout.write(f"promised {replica.meta.index}\n")
        sys.stdout.flush()

    while True:
        while sender.machine.applied_index <= replica.machine.applied_index:
            write(sender)
        sender.checkpoint()
        snapshot = sender.snapshot()
        replica.install(snapshot)
        promise()
        write(replica)
        replica.checkpoint()
        promise()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
