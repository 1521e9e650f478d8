"""Rebuilds lost replicas, and spreads replicas and leaders evenly over the nodes."""
