"""Peers, clients and servers that a test controls frame by frame."""
