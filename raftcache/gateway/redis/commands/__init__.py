"""The Redis commands, one module for each group."""
