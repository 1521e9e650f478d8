"""Drivers and models for the tests of the write-ahead log and the stored state.

- `log_model`: a naive model of the write-ahead log, and a random workload that checks the real log against it.
- `damaged_logs`: writes a log for a test to damage, and inspects what is left.
- `state_driver`: drives one replica's `StateStore` as a node would.
- `state_process`: a program that is killed while it stores a state.
- `crashing_state`: real LMDB on a simulated disk, which can lose and tear its pages.
- `lmdb_files`: random workloads on LMDB, and a program that flips bits in the structure of its pages.
- `flipped_pages`: a program that flips bits in LMDB's pages and reads the state.
"""
