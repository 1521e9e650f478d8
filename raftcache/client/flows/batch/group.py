"""Runs several flows concurrently in one thread or task, so that they can share state without locks."""

from typing import Any

from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.steps import (
    POLL_SECONDS,
    RECHECK_AFTER_SECONDS,
    RECHECK_EVERY_SECONDS,
    ClientCall,
    Flow,
    ParallelCalls,
    Pause,
    PollingFlow,
    Step,
    WaitFor,
)
from raftcache.clock import NS_PER_SECOND, Clock


class FlowGroup:
    """Flows that each go on as soon as their own step has ended. They must not yield `Shielded`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._steps: dict[Flow[None], tuple[Step, int]] = {}
        """The current step of each flow, and the monotonic time at which a `Pause` or `WaitFor` ends."""
        self._calls: dict[ClientCall, Flow[None] | None] = {}
        """The calls in flight, each with the flow that runs its `recheck`."""
        self._outcomes: dict[ClientCall, Any] = {}

    def __bool__(self) -> bool:
        return bool(self._steps)

    def start(self, flow: Flow[None]) -> None:
        """Adds a flow, which begins in the next `advance`."""
        self._steps[flow] = (Pause(0), 0)

    def advance(self, seconds_max: float) -> PollingFlow:
        """Waits at most `seconds_max` for any step to end, and resumes the flows whose steps have ended."""
        if not self._resume_ready():
            seconds, now_ns = seconds_max, self._clock.monotonic_ns()
            for step, due_ns in self._steps.values():
                if isinstance(step, Pause | WaitFor):
                    seconds = min(seconds, (due_ns - now_ns) / NS_PER_SECOND if type(step) is Pause else POLL_SECONDS)
            in_flight = {call: None for call in self._calls if call not in self._outcomes}
            self._outcomes |= yield in_flight, max(seconds, 0.0)
            self._resume_ready()

    def close(self) -> None:
        """Ends the unfinished flows."""
        while self._steps:
            self._steps.popitem()[0].close()

    def _resume_ready(self) -> bool:
        """Resumes the flows whose steps have ended, and returns whether there were any."""
        now_ns, resumed = self._clock.monotonic_ns(), False
        for flow, (step, due_ns) in list(self._steps.items()):
            match step:
                case ClientCall() if step in self._outcomes:
                    self._resume(flow, self._end_call(step))
                case ParallelCalls(calls) if all(call in self._outcomes for call in calls):
                    self._resume(flow, [self._end_call(call) for call in calls])
                case Pause() | WaitFor() if now_ns >= due_ns or (type(step) is WaitFor and step.waiter.is_set()):
                    self._resume(flow, None)
                case _:
                    continue
            resumed = True
        return resumed

    def _resume(self, flow: Flow[None], outcome: Any) -> None:
        try:
            step, due_ns = flow.send(outcome), 0
        except StopIteration:
            self._steps.pop(flow, None)
            return
        if isinstance(step, Pause | WaitFor):
            due_ns = self._clock.monotonic_ns() + int(step.seconds * NS_PER_SECOND)
        elif isinstance(step, ParallelCalls):
            self._calls |= dict.fromkeys(step.calls)
        else:
            assert isinstance(step, ClientCall), f"a flow of a group has yielded {step}"
            checker = self._calls[step] = None if step.recheck is None else self._recheck(step)
            if checker is not None:
                self.start(checker)
        self._steps[flow] = (step, due_ns)

    def _end_call(self, call: ClientCall) -> Any:
        """Forgets a call and its `recheck`, and returns its outcome, if any."""
        checker = self._calls.pop(call)
        if checker is not None and checker in self._steps:
            step, _ = self._steps.pop(checker)
            checker.close()
            if isinstance(step, ClientCall):
                self._end_call(step)
        return self._outcomes.pop(call, None)

    def _recheck(self, call: ClientCall) -> Flow[None]:
        """Times `call` out when its `recheck` says so. A driver's own check would block the other flows."""
        assert call.recheck is not None
        yield Pause(RECHECK_AFTER_SECONDS)
        while (yield from call.recheck(call)):
            yield Pause(RECHECK_EVERY_SECONDS)
        self._outcomes.setdefault(call, attempt_timed_out(call.endpoint, sent=True))
