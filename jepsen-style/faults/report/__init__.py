"""Writes the HTML report of a run: its verdicts, its timeline, and the counterexample if there is one.

- `facts`: the data of one run, and its JSON file.
- `page`: the report of one run.
- `overview`: the index page of all runs.
- `availability`: computes outages and recovery times from the history.
- `timeline`: draws faults, throughput, latency and outages over time.
- `lanes`: draws a counterexample.
- `svg`: the shapes of the drawings.
"""

from faults.report.facts import NemesisEvent, RunFacts
from faults.report.page import write_report

__all__ = ["NemesisEvent", "RunFacts", "write_report"]
