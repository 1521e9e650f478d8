"""The system under test: node processes, their disks, and the links between them.

- `cluster`: the nodes as one cluster, and the admin calls of the harness.
- `users`: the credentials of a run with access control.
- `processes`: starts, kills, pauses and controls the process of one node.
- `launch`: the entry point of a node process, which installs the hooks for faults.
- `failpoints`: named steps at which a node can be made to crash.
- `readers`: processes that read through a client cache, each behind proxies of its own.
- `reader_main`: the program that they run.
- `network`: all links of a cluster, and partitions of them.
- `proxy`: the TCP proxy of one link.
- `disks`: file systems on loop devices, which can lose power, fail or fill up.
- `damage`: corrupts the files of a data directory.
- `namespace`: Linux network and mount namespaces, and the packet filter.
"""
