"""Benchmarks of raftcache, most of them beside etcd or Valkey on the same machine. `README.md` says how to run them.

- `overview`: the program behind `make bench`, whose results the documents show.
- `run`: the program behind `make bench-details`.
- `suite`: the parts that `run` runs.
- `cold`: the runs with more data than memory.
- `heavy`: large calls, and what heavy clients do to others.
- `features`: programs that each measure one feature.
- `operations`: programs that each measure an operation on a cluster.
- `cpu`: programs that measure CPU time.
- `load`: the load generators.
- `measure`: starts the clusters, and measures what a load costs them.
- `report`: tables, charts and targets.
"""
