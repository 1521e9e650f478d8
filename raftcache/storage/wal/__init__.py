"""The write-ahead log that all replicas of a node share."""
