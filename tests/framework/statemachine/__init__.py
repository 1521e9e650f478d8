"""One shard's state machine in memory, and generated commands for it.

- `shard`: a state machine to which a test applies operations directly.
- `collections`: checks the stored pages of hashes, lists and other collections.
- `expiry_index`: compares the expiry index with the records, and damages it.
- `split`: splits a state machine into two.
- `leases`: the same with shorthands for leases, locks and the passing of time.
- `strategies`: Hypothesis strategies for operations, commands and results.
- `sample_log`: a seeded log of mixed commands, for the tests of determinism.
"""
