"""Runs the test suites of Redis client libraries and frameworks, unchanged, against three real nodes. README.md has the
details.

- `__main__`: the command line, which starts the cluster, runs the suites and reports.
- `suites`: which tests of each project run, and how.
- `packages`: fetches and unpacks the pinned source packages that hold those tests.
- `adapters`: plugins that run inside a suite's own process.
- `programs`: our own tests of the libraries whose tests cannot be run.
- `processes`: runs one of those programs, and collects what it reports.
- `real_sizes`: runs programs at production sizes, and compares each run with one against Valkey.
- `switch`: moves running job queues from Valkey to a cluster with `raftcache import --follow`.
- `verdicts`: decides which failures `left_out.toml` excuses.
- `test_verdicts`: checks that it excuses nothing else.
- `test_examples`: runs the sites in examples/redis while leaders are killed.
"""
