"""The deterministic simulator: whole clusters of the production engine in one thread, on simulated clocks, disks and
network. tests/simulation/README.md says how to run and extend it.

A *seed* determines a *plan*: the cluster's size and settings, the workload, and a script of faults. A *world* is one
simulated cluster that runs a plan.

- `__main__`: the command line behind `make sim`.
- `run`: the phases of one seed, and its verdict.
- `world`: the simulated machines and network, and the queue of events.
- `faults`: the plan that a seed draws, and how its faults are injected.
- `workloads`: the clients and operators that use the cluster.
- `checkers`: the invariants that every seed must keep.
- `shrink`: finds the smallest plan that still fails.
- `zoo`: deliberate bugs, which the checkers must catch.
- `zoo_run`: measures how soon each of those bugs is caught.
- `search`: finds the seeds in which the situation of a test occurs.
- `seeds`: the tests, which run chosen seeds.
"""

import sys
from pathlib import Path

# The Redis workloads share their scenarios and checkers with the fault suite, whose folder is not a package.
sys.path.append(str(Path(__file__).resolve().parents[2] / "jepsen-style"))
