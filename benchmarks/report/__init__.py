"""Turns results into tables, charts and verdicts."""
