"""Benchmarks that measure and profile CPU time, each a program of its own."""
