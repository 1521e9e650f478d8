"""The faults of a seed: how they are drawn, and how they are injected."""
