"""Render a run as a text event log or an HTML timeline."""

from simulator.checkers.operations import text as operation_text
from simulator.checkers.timeline import Mark, render_timeline
from simulator.plan import MS, Plan
from simulator.run import Outcome
from simulator.trace import text

LINES_MAX = 400
"""Maximum events in a report. Only the last ones are shown, since they lead up to the failure."""


def format_run(plan: Plan, outcome: Outcome) -> str:
    """Return the event log of a run as text."""
    setting, failure = plan.setting, outcome.failure
    head = (
        f"Seed {plan.seed} ({setting.engine}) has {setting.members} members, {setting.spares} "
        f"spares, {len(plan.faults)} faults and {len(plan.tasks)} requests. The faults stop at "
        f"{plan.horizon // MS} ms."
    )
    parts = [
        head,
        "",
        text([line for line in outcome.lines if not line.is_detail][-LINES_MAX:]),
    ]
    if failure is not None:
        parts += [
            "",
            f"{outcome.virtual_ns / 1e6:10.3f} ms  {failure.invariant}: {failure.description}",
        ]
        if failure.verdict is not None:
            parts += [f"               {operation_text(op)}" for op in failure.verdict.culprits]
        if failure.where:
            parts += ["", failure.where.rstrip()]
    return "\n".join(parts)


def render_page(plan: Plan, outcome: Outcome) -> str:
    """Return a run's history and cluster events as an HTML page."""
    failure = outcome.failure
    result = "converged" if failure is None else f"{failure.invariant}: {failure.description}"
    return render_timeline(
        f"seed {plan.seed}, {plan.setting.engine}: {result}",
        outcome.history,
        None if failure is None else failure.verdict,
        [Mark(line.at, line.text) for line in outcome.lines if not line.is_detail],
    )
