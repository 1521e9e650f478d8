"""The commands that explain raftcache itself. They need neither a cluster nor a network.

- `commands`: `raftcache help` and `raftcache debug version`.
- `topics`: finds the pages of the documentation, which are installed with the package, and formats them.
"""
