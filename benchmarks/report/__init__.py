"""Turns results into tables, charts and verdicts.

- `tables`: the text tables that a run prints.
- `plots`: the charts of a run.
- `targets`: the performance targets, and whether a run meets them.
- `published`: the table and the chart in the documentation, from one committed run.
"""
