"""The benchmarks of large calls, and of what heavy clients do to others.

- `large_calls`: the program behind `make bench-large`, which times each large call beside Valkey.
- `calls`: those calls.
- `neighbours`: the program behind `make bench-neighbours`, which measures a quiet user beside heavy clients.
- `heavy_clients`: those clients.
- `nodes`: three nodes whose longest turn, elections and peak memory are recorded.
- `connection`: a Redis connection that adds little to the time of a call.
- `program`: the options, the table and the results file of the programs.
"""
