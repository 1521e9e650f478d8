"""The faults of a seed: how they are drawn, and how they are injected.

- `plan`: draws a seed's settings and its script of faults.
- `inject`: carries out that script.
- `damage`: the kinds of silent damage that a disk may do to files.
- `damage_budget`: keeps that damage within what the cluster promises to survive.
"""
