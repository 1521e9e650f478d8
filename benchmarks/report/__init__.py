"""Turns results into tables, charts and verdicts.

- `published`: the tables and the chart of `make bench`, and their places in the documents.
- `many_keys`: the tables of `make bench-many-keys`.
- `recovery`: the tables of `make bench-recovery`.
- `drawing`: draws line charts with matplotlib.
- `tables`: the text tables of `make bench-details`.
- `plots`: its charts.
- `targets`: its targets, and whether a run meets them.
"""
