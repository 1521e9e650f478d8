"""From the settings of a host that runs several nodes to the settings of each. Nodes are numbered from 1.

                name    directory       client   peer   admin
    the host    h1      DATA            7400     7401   7402
    node 1      h1.1    DATA            7410     7401   7412
    node 2      h1.2    DATA/nodes/2    7420     7421   7422

Node 1 keeps the directory and the peer address, so a single node becomes the first of several by a restart.
"""

from dataclasses import dataclass, fields, replace

from raftcache.config.settings import Config, ListenSection, StorageSection
from raftcache.net.addresses import format_address, parse_address

NODES_DIRECTORY = "nodes"
LOG_SEGMENTS_MIN = 8
"""Of a node's share of the log: twice the least that works, so that it is not busy with checkpoints."""


@dataclass(frozen=True, slots=True)
class HostedNode:
    """A node's place on its host."""

    host: Config
    """Its name, its `host` label, its memory and the number of its processes are filled in."""
    number: int

    def config(self) -> Config:
        """The node's settings."""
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

    def sibling_peer_addresses(self) -> list[str]:
        """The peer addresses of the nodes for which this one's stands too. Only node 1 has the host's address."""
        others = [seat.config().listen for seat in hosted_nodes(self.host)[1:]] if self.number == 1 else []
        return [listen.advertise_peer or listen.peer for listen in others]


def hosted_nodes(host: Config) -> list[HostedNode]:
    """One for each process."""
    return [HostedNode(host, number) for number in range(1, int(host.node.processes) + 1)]


def node_addresses(listen: ListenSection, number: int) -> ListenSection:
    """Where only this node listens."""

    def shifted(address: str, steps: int = number) -> str:
        if not address:
            return ""
        host, port = parse_address(address)
        return format_address((host, port + steps * listen.port_step))

    peer_steps = 0 if number == 1 else number
    return replace(
        listen,
        client=shifted(listen.client),
        advertise_client=shifted(listen.advertise_client),
        peer=shifted(listen.peer, peer_steps),
        advertise_peer=shifted(listen.advertise_peer, peer_steps),
        admin=shifted(listen.admin),
        advertise_admin=shifted(listen.advertise_admin),
        redis="",
        redis_cluster=shifted(listen.redis_cluster),
        advertise_redis_cluster=shifted(listen.advertise_redis_cluster),
    )


def find_port_conflict(listen: ListenSection, count: int) -> str:
    """Why so many nodes cannot have their ports; empty if they can."""
    taken: dict[tuple[str, int], str] = {}
    for number in range(count + 1):
        addresses = node_addresses(listen, number) if number else listen
        for name in (item.name for item in fields(ListenSection)):
            address = getattr(addresses, name)
            if not address or not isinstance(address, str) or (number, name) == (1, "peer"):
                continue
            user = f"listen.{name} of " + (f"node {number}" if number else "the host")
            try:
                port = parse_address(address, port_min=1)
            except ValueError as error:
                return f"{user} {error}"
            if not name.startswith("advertise") and taken.setdefault(port, user) != user:
                return f"{address} would be both {taken[port]} and {user}; change one of them, or listen.port_step"
    return ""


def _storage_per_node(storage: StorageSection, count: int) -> StorageSection:
    log_bytes_min = max(LOG_SEGMENTS_MIN * storage.segment_bytes, storage.log_bytes_per_checkpoint)
    # All nodes see the same free space, and each needs a reserve in it for its own log.
    reserves = count * min(storage.disk_free_bytes_min, StorageSection().disk_free_bytes_min)
    return replace(
        storage,
        log_bytes_max=min(storage.log_bytes_max, max(storage.log_bytes_max // count, log_bytes_min)),
        scrub_bytes_per_second=-(-storage.scrub_bytes_per_second // count),
        disk_free_bytes_min=max(storage.disk_free_bytes_min, reserves),
    )
