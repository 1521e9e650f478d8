"""Benchmarks of repairs and of operators' tasks, each a program of its own."""
