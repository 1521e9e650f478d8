"""Everything that a node does for the shards whose replicas it runs."""
