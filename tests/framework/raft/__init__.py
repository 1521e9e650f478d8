"""Raft groups in memory, and the invariants that are checked after every step.

- `cluster`: a group of Raft cores with a faulty network and faulty disks.
- `invariants`: Raft's safety properties as executable checks.
- `single_replica`: one Raft core that a test drives by hand.
- `memory_storage`: a log in a list, for such a core.
- `script`: a small language for Raft scenarios with golden output.
- `narrator`: writes that output, one sentence for each event.
- `vote_floor_model`: an exhaustive model check of vote floors and log repair.
"""
