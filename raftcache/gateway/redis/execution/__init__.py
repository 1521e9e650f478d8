"""Runs the commands of one slot atomically at its leader."""
