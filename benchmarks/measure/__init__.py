"""Starts the systems that are compared, and measures what a load costs them.

- `systems`: fresh clusters of raftcache and of etcd, behind one interface.
- `valkey`: a Valkey server, alone, with replicas, or with those and a Sentinel.
- `delays`: slower links and syncs for all of them.
- `programs`: checks that etcd, Valkey and Kvrocks are installed, and says how to install them.
- `measurement`: the record of one load, and the summary of several runs.
- `statistics`: percentiles, medians and ratios.
- `usage`: CPU time, memory and disk space, read from the operating system.
- `page_cache`: keeps files in the page cache during a measurement.
- `perf`: profiles processes with Linux' `perf`.
- `prometheus`: reads a node's metrics.
- `idle_loop`: the lag of an idle event loop, as a baseline.
- `machine`: describes the machine for the results file.
"""
