"""What makes a shard a cache: expiry, eviction and the removal of dropped namespaces."""
