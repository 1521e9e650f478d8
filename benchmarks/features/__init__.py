"""Benchmarks of single features, each a program of its own."""
