"""Benchmarks of raftcache, most of them against a fresh etcd on the same machine. `README.md` says how to run them.

- `run`: the program behind `make bench`.
- `suite`: the parts that `run` runs.
- `features`: programs that each measure one feature.
- `operations`: programs that each measure a repair or an operator's task.
- `cpu`: programs that measure and profile CPU time.
- `load`: the load generators.
- `measure`: starts the clusters, and measures what a load costs them.
- `report`: tables, charts and targets.
"""
