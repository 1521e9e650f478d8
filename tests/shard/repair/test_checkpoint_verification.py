"""A verification in the background is not given up or held up, whatever ends one of its attempts."""

from functools import partial
from unittest.mock import Mock

import pytest

from raftcache.errors import Corruption, RaftCacheError, Unavailable
from raftcache.shard.repair.checkpoint_verification import RETRY_TICKS
from raftcache.storage.state.tasks import OnDone
from raftcache.storage.state.verification_pass import CheckpointReplaced
from tests.framework.nodes.cluster import SETTINGS, InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import KEY, damage_checkpoint, machine_of


def one_node() -> tuple[InProcessCluster, InProcessNode]:
    nodes = InProcessCluster(1, scrub_bytes_per_second=0)
    node = nodes.lead()
    nodes.put(node, KEY)
    return nodes, node


def fail(node: InProcessNode, on_done: OnDone, **_: bool) -> None:
    node.scheduler.call_soon(partial(on_done, Unavailable("no memory")))


def test_pass_continues_at_once_in_the_next_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """That is routine under load, so it is not reported as a failure."""
    nodes, node = one_node()
    attempts, outcomes = list[OnDone](), list[RaftCacheError | None]()
    monkeypatch.setattr(node.replica().state.verification, "resume", lambda done, **_: attempts.append(done))
    node.engine.repair.checkpoint_verifier.verify(node.replica(), outcomes.append)
    monkeypatch.undo()
    attempts[0](CheckpointReplaced("the checkpoint was overwritten"))
    nodes.run()
    assert ([None], []) == (outcomes, node.observer.of("state_verification_failed"))


@pytest.mark.parametrize("is_full", [False, True])
def test_pass_ends_although_no_checkpoint_lasts_for_one_part(monkeypatch: pytest.MonkeyPatch, is_full: bool) -> None:
    """The second attempt retains its checkpoint, so the damage that it finds is real. On a full disk the pass pauses."""
    nodes, node = one_node()
    state, attempts, outcomes = node.replica().state, list[bool](), list[RaftCacheError | None]()
    continue_verification = state.verification.resume

    def attempt(on_done: OnDone, **options: bool) -> None:
        attempts.append(True)
        assert len(attempts) <= 2
        continue_verification(on_done, **options)
        machine_of(node).flush()
        state.checkpoint_now()

    monkeypatch.setattr(state.verification, "resume", attempt)
    monkeypatch.setattr(state.verification, "_verify", Mock(side_effect=Corruption("a page is damaged")))
    if is_full:
        node.disk_free = SETTINGS.storage.disk_free_bytes_min - 1
        nodes.tick(10)
    node.engine.repair.checkpoint_verifier.verify(node.replica(), outcomes.append)
    nodes.until(lambda: bool(outcomes), "the end of the pass")
    assert ((1, CheckpointReplaced) if is_full else (2, Corruption)) == (len(attempts), type(outcomes[0]))


def test_damage_is_found_again_if_its_repair_could_not_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """The damaged checkpoint would otherwise stay until the next scrub."""
    nodes, node = one_node()
    outcomes = list[RaftCacheError | None]()
    damage_checkpoint(node)
    monkeypatch.setattr(node.replica().state.verification, "begin_live", partial(fail, node))
    node.engine.repair.checkpoint_verifier.verify(node.replica(), outcomes.append)
    nodes.run()
    assert [Corruption] == [type(outcome) for outcome in outcomes]
    monkeypatch.undo()
    nodes.until(lambda: 2 == len(node.observer.of("damage_found")), "the second verification", 2 * RETRY_TICKS)


def test_replica_that_cannot_be_verified_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replicas take turns."""
    nodes, node = one_node()
    first, second = sorted(node.engine.registry.replicas.values(), key=lambda each: each.replica_id)
    monkeypatch.setattr(first.state.verification, "resume", partial(fail, node))
    for replica in (first, second):
        node.engine.repair.checkpoint_verifier.verify(replica, lambda outcome: None)
    nodes.until(lambda: second.state.verification.progress is None, "the other verification", 2 * RETRY_TICKS)
