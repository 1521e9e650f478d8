"""An in-process cluster with a few hundred checkpointed keys, for tests that damage and repair single records."""

from contextlib import suppress

from raftcache.errors import Corruption
from raftcache.statemachine.operations import GetResult
from raftcache.statemachine.verification import require_intact
from raftcache.storage.state.manifest import read_manifest
from tests.framework.fakes.state import PagedDatabase, read_commit
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, PendingRequest
from tests.framework.nodes.replica_state import checkpoint

KEYS = [b"key %03d" % number for number in range(0, 400, 2)]
DAMAGED = KEYS[50]


def value_of(key: bytes) -> bytes:
    return b"the value of " + key


def filled(count: int = 3, **settings: int) -> InProcessCluster:
    """Returns a cluster that node 1 leads, in which every replica has all `KEYS` in its checkpoint."""
    nodes = InProcessCluster(count, init=False, **settings)
    nodes.init(1)
    nodes.make_leader(nodes[1])
    for key in KEYS:
        nodes.put(nodes[1], key, value_of(key), run=False)
    nodes.tick(3)
    for node in nodes:
        checkpoint(nodes, node)
    return nodes


def outcome(nodes: InProcessCluster, asked: PendingRequest) -> object:
    nodes.until(lambda: bool(asked.replies), "the reply")
    result = asked.result
    return result.entry and result.entry.value if isinstance(result, GetResult) else result


def read(nodes: InProcessCluster, node: InProcessNode, key: bytes = DAMAGED) -> object:
    return outcome(nodes, nodes.get(node, key))


def is_checkpoint_intact(node: InProcessNode) -> bool:
    """Returns whether a power cut would leave the node an intact checkpoint."""
    disk, directory = node.disk.survivor(), node.replica().state.directory
    manifest = read_manifest(disk, directory)[0]
    with suppress(Corruption):
        require_intact(read_commit(disk, manifest.data_path(directory), manifest.checkpoint.root, PagedDatabase)[1])
        return True
    return False


def wait_for_repair(nodes: InProcessCluster) -> None:
    nodes.until(lambda: nodes.caught_up() and all(map(is_checkpoint_intact, nodes)), "the repair")
    nodes.until(lambda: not any(node.replica().state.known_damage.records for node in nodes), "the findings to go")


def count(nodes: InProcessCluster, event: str) -> list[int]:
    return [len(node.observer.of(event)) for node in nodes]
