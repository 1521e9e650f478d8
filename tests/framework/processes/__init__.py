"""Real nodes in processes of their own, and the programs that run beside them.

- `cluster`: starts, kills, pauses and restarts the processes of a cluster.
- `closed_cluster`: a cluster that tests can administer with access control on.
- `hosts`: a cluster whose hosts run several nodes each.
- `redis_ports`: a cluster with its Redis ports open.
- `ports`: reserves free TCP ports.
- `background_clients`: clients of several kinds that run while a test injects faults.
- `checked_writers`: writers whose acknowledged keys can be checked afterwards.
- `operator`: runs a command, and restarts the nodes that it asks for.
- `releases`: a made-up next release, for the tests of upgrades.
- `real_redis`: fixtures that start a real Redis server.
- `haproxy`: runs HAProxy in front of a cluster.
- `nodejs`: prepares a directory for Node.js programs.
- `browser`: drives Chromium.
- `programs`: finds system programs, or skips the test.
- `python_hook`: attaches code to the start of Python processes.
"""
