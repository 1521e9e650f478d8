"""Drivers and models for the tests of the log and the stored state."""
