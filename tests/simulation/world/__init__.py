"""The simulated machines and network, and the queue of events that drives them.

- `world`: `World`, with the simulated time, the queue of events and the links between nodes.
- `nodes`: a simulated machine, and the processes that start and end on it.
- `network`: one process's end of the network.
- `caching_client`: a client with a cache, and its streams to the nodes.
- `redis`: one process's Redis server, and the sockets of its clients.
- `handshakes`: the handshake between two processes, which must refuse copies of a data directory.
- `event_kinds`: the kinds of events.
- `timeline`: draws a run as text, with one column per node.
- `constants`: the paths, ports and log settings of all nodes.
"""
