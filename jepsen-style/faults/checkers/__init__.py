"""Checkers decide whether a history is correct. Each is a pure function `check_x(history) -> Verdict`.

- `judge`: runs all checkers that apply to a history.
- `__main__`: does so for a history file.
- `verdict`: the result of a checker, and the budget of a search.
- `form`: the history itself is well formed.
- `linearizability`: registers and lists are linearizable, and the order that the servers claim is valid.
- `shrink`: reduces a violation to few operations.
- `counter`: each increment counts exactly once.
- `sets`: added elements stay.
- `collections`: Redis queues and consumer groups lose nothing, and Redis hashes are linearizable.
- `databases`: a flush or drop deletes every key, a conversion changes none, and a backup has them all.
- `access`: users get what their roles allow, and nothing else.
- `bank`: transfers keep the total.
- `sessions`: a retried write takes effect once.
- `stale`: stale reads return past states and never go back.
- `client_cache`: a run with caching clients had enough hits and recalls.
- `expiry`: keys expire on time.
- `eviction`: evicted values never come back, and the limit holds.
- `leases`: leases and locks keep their guarantees.
- `watch`: watches deliver every event once and in order.
"""

from faults.checkers.bank import check_bank
from faults.checkers.counter import check_counter
from faults.checkers.form import check_form
from faults.checkers.judge import judge
from faults.checkers.linearizability.objects import check_list, check_register
from faults.checkers.linearizability.witness import check_index_order, check_witness
from faults.checkers.sessions import check_sessions
from faults.checkers.sets import check_set
from faults.checkers.stale import check_stale_reads
from faults.checkers.verdict import Budget, Verdict, combine

__all__ = [
    "Budget",
    "Verdict",
    "check_bank",
    "check_counter",
    "check_form",
    "check_index_order",
    "check_list",
    "check_register",
    "check_sessions",
    "check_set",
    "check_stale_reads",
    "check_witness",
    "combine",
    "judge",
]
