"""A power cut of real nodes on loop disks."""

import signal
from random import Random

from faults.system.disks import Loop
from tests.framework.processes.cluster import Node


def cut(nodes: list[Node], disks: list[Loop], random: Random) -> None:
    """Ends all nodes at once, and mounts their disks again with a random part of the unsynced pages."""
    for node in nodes:
        node.send(signal.SIGSTOP)  # Otherwise a node could see its disk fail, which it cannot in a real power cut.
    for disk in disks:
        disk.write_back_some("**/data.mdb", random)
    for disk in disks:
        disk.shut_down()
    for node, disk in zip(nodes, disks, strict=True):
        node.kill()
        disk.remount()
