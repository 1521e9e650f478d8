"""One replica of a shard, and the reads and writes that wait on it."""
