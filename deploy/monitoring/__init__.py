"""Prometheus' alerts (`alerts`) and Grafana's dashboard (`dashboard`), which `make docs` generates from the table of
metrics.
"""
