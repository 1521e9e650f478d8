"""Jepsen-style tests: injects faults into real nodes while clients work, and checks the history that the clients
recorded.

- `__main__`: the command line behind `make jepsen`, `make languages`, `make flips` and `make power-cuts`.
- `matrix`: runs many combinations of workload and nemesis within a time budget.
- `runner`: one run, from the start of the cluster to the verdict.
- `workloads`: what the clients do.
- `scenarios`: what Redis clients do to collections. The simulator runs them too.
- `clients`: the clients, which record every operation.
- `history`: the recorded operations, and their file format.
- `nemeses`: the faults. A nemesis injects one kind of fault and heals it.
- `context`: the cluster, random source and counters that a nemesis is given.
- `preload`: the keys that make a state large, and their check at the end.
- `incident`: damages the files of one node, and waits for the repair.
- `system`: the node processes, their disks, and the proxies between them.
- `checkers`: decide whether a history is correct.
- `report`: the HTML report of a run.
- `campaigns`: one kind of fault many times on one cluster, with a table of the outcomes.
- `languages`: the clients of all languages under one schedule of faults.
- `doctor`: finds out which faults this machine can inject.
"""
