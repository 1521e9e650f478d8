"""Derives the settings of each node on a host that runs several nodes (`node.processes`). Nodes are numbered from 1.

                name    data directory  client   peer   admin
    the host    h1      DATA            7400     7401   7402
    node 1      h1.1    DATA            7410     7401   7412
    node 2      h1.2    DATA/nodes/2    7420     7421   7422

Node 1 keeps the host's data directory and peer address, so a restart turns a single node into the first of several.
"""

from dataclasses import dataclass, replace

from raftcache.config.ports import advertise_override, advertised
from raftcache.config.settings import PORTS, Config, ListenSection, StorageSection
from raftcache.net.addresses import format_address, parse_address

NODES_DIRECTORY = "nodes"
"""The subdirectory of the host's data directory that holds the data directories of nodes 2 and up."""
LOG_SEGMENTS_MIN = 8
"""The fewest WAL segments that each node gets when a host's limit on log size is divided among its nodes. Half as many
would work, but the node would keep taking checkpoints to free segments.
"""


@dataclass(frozen=True, slots=True)
class HostedNode:
    """One of the nodes of a host that runs several."""

    host: Config
    """The settings of the whole host, with its name, `host` label, memory limit and number of processes filled in."""
    number: int

    def config(self) -> Config:
        """Returns this node's settings: its own name, directory and ports, and its share of memory and disk."""
        node, limits, count = self.host.node, self.host.limits, int(self.host.node.processes)
        return replace(
            self.host,
            node=replace(
                node,
                name=f"{node.name}.{self.number}",
                data_dir=node.data_dir if self.number == 1 else f"{node.data_dir}/{NODES_DIRECTORY}/{self.number}",
                processes="1",
            ),
            listen=node_addresses(self.host.listen, self.number),
            limits=replace(limits, memory_bytes_max=limits.memory_bytes_max // count),
            storage=_storage_per_node(self.host.storage, count),
        )

    def siblings(self) -> dict[str, str]:
        """Returns `{name: peer address}` for the host's other nodes if this is node 1, and otherwise an empty dict.

        `init`, `node join` and `status` reach node 1 at the host's peer address, and learn of the others from it.
        """
        others = [hosted.config() for hosted in hosted_nodes(self.host)[1:]] if self.number == 1 else []
        return {each.node.name: advertised(each.listen, "peer") for each in others}


def hosted_nodes(host: Config) -> list[HostedNode]:
    """Returns the nodes that a host with these settings runs, one for each of its `node.processes`."""
    return [HostedNode(host, number) for number in range(1, int(host.node.processes) + 1)]


def node_addresses(listen: ListenSection, number: int) -> ListenSection:
    """Returns the listen addresses of node `number`: the host's ports plus `number` times `listen.port_step`.

    Node 1 keeps the host's peer port. No node has a Redis port or a Sentinel port of its own.
    """

    def shifted(name: str, address: str) -> str:
        if not address or (name, number) == ("peer", 1):
            return address
        host, port = parse_address(address)
        return format_address((host, port + number * listen.port_step))

    listen = replace(listen, redis="", redis_sentinel="")
    advertised_addresses = {name: shifted(name, advertise_override(listen, name)) for name in PORTS}
    return replace(
        listen,
        client=shifted("client", listen.client),
        peer=shifted("peer", listen.peer),
        admin=shifted("admin", listen.admin),
        redis_cluster=shifted("redis_cluster", listen.redis_cluster),
        advertise=", ".join(f"{name}={address}" for name, address in advertised_addresses.items() if address),
    )


def find_port_conflict(listen: ListenSection, count: int) -> str:
    """Returns an error message if `count` nodes on one host would have colliding or invalid ports, and otherwise ""."""
    taken: dict[tuple[str, int], str] = {}
    for number in range(count + 1):
        addresses = node_addresses(listen, number) if number else listen
        for name in PORTS:
            address = getattr(addresses, name)
            if not address or (number, name) == (1, "peer"):
                continue
            user = f"listen.{name} of " + (f"node {number}" if number else "the host")
            try:
                port = parse_address(address, port_min=1)
                parse_address(advertised(addresses, name))
            except ValueError as error:
                return f"{user} {error}"
            if taken.setdefault(port, user) != user:
                return f"{address} would be used by both {taken[port]} and {user}; change one of them"
    return ""


def _storage_per_node(storage: StorageSection, count: int) -> StorageSection:
    """Returns the storage settings for one of `count` nodes on one disk. They share the log limit and the scrub rate."""
    log_bytes_min = max(LOG_SEGMENTS_MIN * storage.segment_bytes, storage.log_bytes_per_checkpoint)
    # All nodes see the same free space, and each needs a reserve in it for its own log.
    reserves = count * min(storage.disk_free_bytes_min, StorageSection().disk_free_bytes_min)
    return replace(
        storage,
        log_bytes_max=min(storage.log_bytes_max, max(storage.log_bytes_max // count, log_bytes_min)),
        scrub_bytes_per_second=-(-storage.scrub_bytes_per_second // count),
        disk_free_bytes_min=max(storage.disk_free_bytes_min, reserves),
    )
