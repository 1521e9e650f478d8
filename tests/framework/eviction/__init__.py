"""Request traces and reference policies for the tests of eviction."""
