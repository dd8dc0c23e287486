"""Take an island out of the run once its loader has ended, so that the other islands can finish."""

from collections.abc import Callable

from torchtitan_diloco.exchange.gloo.state_transfer import Handover
from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.store.events import NO_DATA

REASON = "there is no more data"


def leave_without_data(
    method: SemiSync, setup: Setup, step: int, save: Callable[[], None], deadline: float | None = None
) -> bool:
    """Raise an alert, save and leave. Call on all ranks. See ``SemiSync.save_and_leave`` for the arguments.

    Returns whether the island is done with the run, which ends its Slurm chain. Otherwise it still holds the newest
    model, and its next job offers that again.
    """
    trace = setup.trace
    message = f"{REASON} after step {step}; let the loader repeat, or give it more data"
    trace.alert(NO_DATA, message)
    trace.event("drain", reason=REASON, phase="inner step", deadline=deadline, is_planned=False)
    awaited = []
    if isinstance(method, OuterLoop) and _has_no_hub(method):
        awaited = _hand_over(method, save)
    else:
        setup.drain.request(REASON)
        method.save_and_leave(save, deadline)
    if awaited:
        names = " or ".join(f"island {island}" for island in awaited)
        trace.state(
            "resume", f"{REASON} after step {step}, and {names} has yet to take the model", "membership wait"
        )
    else:
        trace.event("error", kind="config", message=message)
        trace.state("fatal", message, NO_DATA)
    return not awaited


def _has_no_hub(method: OuterLoop) -> bool:
    return method.loop.session_calls.ask(lambda session: isinstance(session.transport, GlooTransport))


def _hand_over(method: OuterLoop, save: Callable[[], None]) -> list[int]:
    """Leave once a peer has the model. Return the islands of which one must still take it.

    This requests no drain, so that a signal or the walltime can end the wait.
    """
    loop = method.loop
    method.pause()
    transport = loop.session.transport if loop.session else None
    handover = None
    if isinstance(transport, GlooTransport):
        handover = transport.handover(loop.setup.config.num_islands)

    def on_gateway(call: Callable[[Handover], bool]) -> bool:
        return loop.session_calls.start_and_wait(lambda session: session.start(call, handover))

    if on_gateway(Handover.begin):
        save()  # first, because the job may be killed while it waits
        on_gateway(Handover.wait)
        method.leave("drain")
    else:
        method.leave("drain")
        save()
    awaited: list[int] = loop.group.broadcast(handover and handover.awaited())
    return awaited
