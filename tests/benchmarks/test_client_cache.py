"""The benchmark of the client cache notices stale reads."""

from benchmarks.features.client_cache import KEYS, VALUE, MixedLoadTarget, run_mixed_load


def test_stale_reads_are_counted() -> None:
    """A store that ignores a write has one, and a dictionary has none."""
    values = dict.fromkeys(KEYS, VALUE)
    targets = [MixedLoadTarget("", "", values.__getitem__, put) for put in (lambda *_: None, values.__setitem__)]
    assert [1, 0] == [run_mixed_load(target, 9, 0)[1] for target in targets]
