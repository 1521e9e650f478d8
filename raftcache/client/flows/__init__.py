"""The client's logic without I/O: routing, retries, sessions, batches and leases."""
