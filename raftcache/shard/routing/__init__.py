"""Takes each request to the replica that can serve it."""
