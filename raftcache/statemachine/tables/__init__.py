"""The tables that make up the state of a shard."""
