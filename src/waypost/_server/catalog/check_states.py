"""Compute the state of a health check after a command, without storing it.

A new check is critical until it has a result. Three flags say why a check is critical:

- ``has_failed``: The target has answered with a failure since the check turned critical.
- ``is_silent``: Nothing has arrived, as when a TTL check is not renewed. The instance may still be
  running, so at first it is only suspect, and not critical.
- ``has_timed_out``: A probe of an instance has timed out, perhaps only because all workers of the
  instance are busy. ``timeouts.review_timeouts`` later decides whether such a check stays silent.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from waypost._protocol.health_checks import (
    Check,
    CheckState,
    cut_output,
)
from waypost._protocol.native.commands import PutCheck, ReportCheck
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import States
from waypost.model import InstanceKey


def after_registration(catalog: Catalog, key: InstanceKey, checks: Sequence[Check]) -> States:
    """Build the check states for an instance that is registering with the given checks.

    An existing check keeps its last result if its kind and target are unchanged. The table is
    told about each existing check, so that the check runner restarts its TTL or grace period.
    """
    service, instance_id = key
    known = {state.check.id: state for state in catalog.checks.own(key)}
    by_id: dict[str, CheckState] = {}
    for check in checks:
        state = known.get(check.id)
        if state is not None:
            catalog.checks.note_redefined(catalog.revision, (service, instance_id, "", check.id))

        if state is None or (state.check.kind, state.check.target) != (check.kind, check.target):
            state = CheckState(
                service=service,
                id=instance_id,
                node="",
                check=check,
                status="critical",
                output="",
                since_ms=catalog.now_ms,
                revision=catalog.revision,
            )
        elif state.check != check:
            state = replace(state, check=check, revision=catalog.revision)
        by_id[check.id] = state
    return tuple(by_id[check_id] for check_id in sorted(by_id))


def after_put(catalog: Catalog, command: PutCheck, before: CheckState | None) -> CheckState:
    """Return the state of a check that a command adds or redefines."""
    output = cut_output(command.output)
    now_ms = catalog.now_ms

    state = before
    if state is None:
        instance_id = "" if command.node else command.id
        state = CheckState(
            service=command.service,
            id=instance_id,
            node=command.node,
            check=command.check,
            status="critical",
            output=output,
            since_ms=now_ms,
            revision=catalog.revision,
        )
    if state.check != command.check:
        state = replace(state, check=command.check)
    if not command.status:  # The command only defines the check, and carries no result.
        return state

    return replace(
        state,
        status=command.status,
        output=output,
        since_ms=state.since_ms if state.status == command.status else now_ms,
        is_silent=False,
        has_timed_out=False,
        has_failed=False,
    )


def after_report(before: CheckState, report: ReportCheck, now_ms: int) -> CheckState:
    """Return the state of a check that has received a result."""
    has_failed = report.status == "critical" and (report.is_answered or before.has_failed)
    output = cut_output(report.output)
    state = replace(_with_silence_flags(before, report), output=output, has_failed=has_failed)
    if report.status == before.status:
        return state
    return replace(state, status=report.status, since_ms=now_ms)


def _with_silence_flags(before: CheckState, report: ReportCheck) -> CheckState:
    """Return ``before`` with the values of ``is_silent`` and ``has_timed_out`` after a report."""
    if report.status != "critical":
        return replace(before, is_silent=False, has_timed_out=False)

    # A check that keeps timing out keeps its flags. That holds even if the probe could not connect,
    # because a busy server stops accepting connections when its backlog is full.
    if report.has_timed_out and before.has_timed_out:
        return before

    # If the check already makes its instance critical, it must continue to do so. Turning silent
    # would improve the instance from critical to suspect, although the result is bad.
    if before.status == "critical" and not before.is_silent:
        return replace(before, is_silent=False, has_timed_out=False)

    if report.is_silent:
        return replace(before, is_silent=True, has_timed_out=False)

    # An instance's timeout starts as a silence. A node has no workers that could be busy, so its
    # timeout counts like any other bad result.
    if report.has_timed_out and not report.node:
        return replace(before, is_silent=True, has_timed_out=True)
    return replace(before, is_silent=False, has_timed_out=False)
