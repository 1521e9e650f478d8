"""The commands that run or inspect one node."""
