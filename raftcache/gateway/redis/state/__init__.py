"""What the Redis connections of a node share, and the state of one client."""
