"""Campaigns: one kind of fault many times over on one cluster, and an account of each. `make flips`, `make power-cuts`."""
