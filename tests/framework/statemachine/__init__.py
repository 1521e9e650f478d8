"""One shard's state machine in memory, and generated commands for it."""
