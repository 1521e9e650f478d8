"""Commands that the cluster proposes itself: expiry, eviction, quotas, restore."""
