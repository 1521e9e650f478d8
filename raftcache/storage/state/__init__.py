"""The stored state of a replica and its checkpoints."""
