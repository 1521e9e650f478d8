"""The commands that diagnose a cluster or a machine."""
