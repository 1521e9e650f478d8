"""Prometheus' alerts and Grafana's dashboard, made from the table of metrics by `make docs`."""
