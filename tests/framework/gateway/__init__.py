"""Gateways over nodes that run in the test's own process."""
