"""The in-memory and stored indexes over a shard's keys."""
