"""The cluster metadata, which the catalog (shard 0) stores, as immutable data and pure functions."""
