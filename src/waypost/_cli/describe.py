"""The ``waypost describe`` command.

``_collect`` reads everything about a service into a ``_Description``, which is then printed as JSON
or as text. The text consists of facts, each of which is a label with a few lines.

The ``sources`` of the traffic figures say how the calls were observed. "tcp" sees only connections,
not single calls.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import click
import msgspec
lazy from rich.text import Text

import waypost
from waypost._apps.deploy.enforcement import protection_lines
from waypost._apps.file.entries import calls_text
from waypost._base.protocol.health_checks import CheckState
from waypost._base.protocol.json_views import instance_view
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.diagnostics import (
    PastChanges,
    PastEvent,
    ServiceDetails,
    ServiceTraffic,
    TrafficFigures,
)
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.overrides import InstanceOverride
from waypost._base.protocol.reports.statuses import FAILURES, STATUSES
from waypost._base.protocol.reports.traffic import sources_text
from waypost._base.protocol.routing.rollouts import RolloutStatus, VersionShare, after_pause
from waypost._base.protocol.routing.rules import Split, shares_text, state_text
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command
from waypost._cli.history import HEADINGS, newest_first, rows_of
from waypost._cli.output import styled
from waypost._cli.overrides import override_text
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.lifecycle.settings import OTHER_PORTS_KEY
from waypost._client.registry import core_of
from waypost._client.service_details import details_of
from waypost.errors import Denied, NoInstance, UnknownRollout, UnknownService
from waypost.model import Record, is_drained, is_pickable

_ROWS_MAX: Final = 5  # The rows of each list. The whole description must fit on one screen.
_CHANGES_MAX: Final = 20  # The changes in the JSON, as many as `waypost history` shows.
# The reported statuses that do not count as errors. They are shown beside the error rate.
_REJECTIONS: Final = STATUSES - FAILURES

# The explanation for each part of a description that a token may not be allowed to see.
_HIDDEN: Final = {
    "checks": "The token may not see the checks, which needs the register or the operate grant.",
    "callers": "The token may not see the callers, which needs the operate grant.",
    "routes": "The token may not see the failing routes, which needs the operate grant.",
    "actors": "The token may not see who made the changes, which needs the operate grant.",
}


class _Description(msgspec.Struct, frozen=True):
    details: ServiceDetails
    records: list[Record]
    checks: Sequence[CheckState] | None  # None if the token may not see them.
    overrides: list[InstanceOverride]
    split: Split | None
    rollout: RolloutStatus | None
    traffic: ServiceTraffic
    changes: list[PastEvent]  # The latest changes, oldest first.

    @property
    def hidden(self) -> dict[str, str]:
        """The parts that the token may not see, each with an explanation."""
        parts: list[str] = []
        if self.checks is None:
            parts.append("checks")
        if not self.details.may_inspect:
            parts += ["callers", "routes", "actors"]
        return {part: _HIDDEN[part] for part in parts}


@click.command()
@click.argument("name")
@client_command("describe {name!r}")
async def describe(registry: waypost.Registry, name: str) -> int:
    """Show everything about the service NAME on one screen.

    The command shows the state and its reason, the declaration, instances, checks, drains, the
    share of each version, the split, rollout, recent changes and problems, and the traffic by
    status, route, version, instance and caller. It names the parts that the token may not see.
    When the output is piped, it prints one JSON object with the complete lists.

    \b
    Exit codes: 0 success, even if the service is down, 1 the registry knows nothing of the service.
    """
    description = await _collect(registry, name)
    health = description.details.health
    is_known = (
        description.details.declared
        or description.changes
        or description.split
        or description.overrides
    )
    if health.state == "absent" and not is_known:
        raise UnknownService(
            f"The service {health.service!r} has no instances, declaration or history. Check the "
            "name with 'waypost list services'."
        )

    if output.is_for_people():
        _print(description)
    else:
        output.print_json(_as_json(description))
    return exits.OK


async def _checks_of(registry: waypost.Registry, name: str) -> Sequence[CheckState] | None:
    try:
        return (await registry.checks(name)).checks
    except Denied:
        return None


async def _split_of(registry: waypost.Registry, name: str) -> Split | None:
    splits = (await registry.splits(name)).splits
    return splits[0] if splits else None


async def _rollout_of(registry: waypost.Registry, name: str) -> RolloutStatus | None:
    try:
        return await registry.rollout(name)
    except UnknownRollout:
        return None


async def _records_of(registry: waypost.Registry, name: str) -> list[Record]:
    try:
        return list((await registry.resolve(name, health="any")).records)
    except UnknownService, NoInstance:
        return []


async def _collect(registry: waypost.Registry, name: str) -> _Description:
    core = core_of(registry)
    async with requests_ahead() as ahead:
        details = ahead.start(details_of(registry, name))
        checks = ahead.start(_checks_of(registry, name))
        split = ahead.start(_split_of(registry, name))
        rollout = ahead.start(_rollout_of(registry, name))
        traffic = ahead.start(core.inspect(Inspect("traffic", name)))
        page = ahead.start(core.inspect(Inspect("history", name, limit=_CHANGES_MAX)))
        records = ahead.start(_records_of(registry, name))
        overrides = ahead.start(registry.overrides(name))

        return _Description(
            details=await details,
            checks=await checks,
            split=await split,
            rollout=await rollout,
            traffic=msgspec.json.decode(await traffic, type=ServiceTraffic),
            changes=_latest_changes(await page),
            records=await records,
            overrides=(await overrides).overrides,
        )


def _latest_changes(page: bytes) -> list[PastEvent]:
    """Return the latest changes on a page of the history, oldest first."""
    changes = newest_first(msgspec.json.decode(page, type=PastChanges))
    return list(reversed(changes[:_CHANGES_MAX]))


def _as_json(shown: _Description) -> dict[str, object]:
    health = shown.details.health
    checks = shown.checks
    return {
        "service": health.service,
        "state": health.state,
        "why": health.why,
        "cause": health.cause,
        "pickable": health.pickable,
        "declared": shown.details.declared,
        "instances": list(map(instance_view, shown.records)),
        "mtls": shown.details.mtls,
        "checks": None if checks is None else list(map(output.check_view, checks)),
        "overrides": shown.overrides,
        "versions": shown.details.versions,
        "split": shown.split,
        "rollout": shown.rollout,
        "traffic": shown.traffic.current,
        "traffic_details": shown.traffic,
        "routes": shown.traffic.routes,
        "callers": shown.traffic.consumers,
        "called_by": shown.details.called_by,
        "history": shown.changes,
        "problems": shown.details.problems,
        "guessed_ports": _guessed_ports(shown.records),
        "hidden": shown.hidden,
    }


def _print(shown: _Description) -> None:
    details = shown.details
    health = shown.details.health
    output.print_line(styled(health.service, "bold"), output.state_text(health.state), health.why)

    _print_facts(_facts_of(shown))

    if shown.records:
        click.echo()
        note = f"{health.pickable} of {output.count_text(health.instances, 'instance')} usable"
        if len(shown.records) > _ROWS_MAX:
            note += ". Run 'waypost resolve --health any' to list all."
        unusable_first = sorted(shown.records, key=is_pickable)
        output.print_instances(unusable_first[:_ROWS_MAX], note)

    if shown.changes:
        click.echo()
        rows = rows_of(shown.changes, with_service=False)[-_ROWS_MAX:]
        notes = [] if details.may_inspect else [_HIDDEN["actors"]]
        output.print_table(HEADINGS, rows, *notes)


def _facts_of(shown: _Description) -> dict[str, Sequence[str | Text]]:
    """Return the lines of each fact, by its label. A fact without lines is not printed."""
    details = shown.details
    traffic = shown.traffic
    calls = details.declared.calls if details.declared else None
    shares = shown.split.shares if shown.split else {}
    by_version = [(row.version, row.current) for row in traffic.versions if row.current]
    by_instance = [(row.id, row.current) for row in traffic.instances]

    return {
        "Declared": [_declaration_text(details.declared)],
        "Calls": [calls_text(calls)] if calls else [],
        "Mutual TLS": protection_lines(details.mtls) if details.mtls else [],
        "Checks": _check_lines(shown.checks),
        "Overrides": [override_text(override) for override in shown.overrides],
        "Versions": [_version_text(version, traffic) for version in details.versions] or ["none"],
        "Split": [shares_text(shares) or "none"],
        "Rollout": [_rollout_text(shown.rollout), *_rejected_routes(shown)],
        "Traffic": [_traffic_text(traffic), *_report_lines(traffic, details.versions)],
        "Failing routes": _route_lines(traffic),
        "By version": _ranked(by_version),
        "By instance": _ranked(by_instance),
        "Drained": _drained_lines(shown),
        "Callers": _caller_lines(traffic, details.called_by),
        "Problems": _problem_lines(shown),
    }


def _print_facts(facts: dict[str, Sequence[str | Text]]) -> None:
    width = max(map(len, facts))
    for label, all_lines in facts.items():
        # The node has already cut the routes, without separating the versions of one.
        lines = list(all_lines if label == "Failing routes" else all_lines[:_ROWS_MAX])
        if len(all_lines) > len(lines):
            lines.append(f"and {len(all_lines) - len(lines)} more")

        for index, line in enumerate(lines):
            heading = label if index == 0 else ""
            output.print_line(styled(heading.ljust(width), "bold"), line)


def _problem_lines(shown: _Description) -> list[Text]:
    problems = [
        styled(f"{problem.kind}: {problem.message}", output.problem_color(problem))
        for problem in shown.details.problems
    ]
    guesses = [styled(text, "yellow") for text in _guessed_ports(shown.records)]
    return problems + guesses


def _guessed_ports(records: list[Record]) -> list[str]:
    """Return a warning for each instance that listens on several ports and was not given one."""
    warnings: list[str] = []
    for record in records:
        instance = record.instance
        if other_ports := instance.meta.get(OTHER_PORTS_KEY):
            warnings.append(
                f"Port {instance.port} of {instance.id} was guessed, but it also listens "
                f"on {other_ports}. Pass --port to 'waypost run'."
            )
    return warnings


def _declaration_text(declared: DeclaredService | None) -> str:
    if declared is None:
        return "no"

    parts = [f"at least {output.count_text(declared.min_instances, 'instance')}"]
    if declared.rollout is not None:
        steps = " ".join(f"{step:g}%" for step in declared.rollout.steps)
        parts.append(f"rollout steps {steps}")
    if declared.automatic:
        parts.append("automatic rollouts")
    return f"{', '.join(parts)} (source: {declared.source or 'unnamed'})"


def _check_lines(checks: Sequence[CheckState] | None) -> list[str]:
    if checks is None:
        return [_HIDDEN["checks"]]

    counts = Counter(check.status for check in checks)
    summary = ", ".join(f"{count} {status}" for status, count in counts.items())
    lines = [summary or "none"]
    for state in checks:
        if state.status != "passing":
            subject = f"{state.id or state.node} {state.check.id}"
            lines.append(f"{subject} is {state.status}: {output.check_output(state)}")
    return lines


def _rollout_text(rollout: RolloutStatus | None) -> str:
    if rollout is None:
        return "none"

    step = f"step {rollout.step + 1} of {len(rollout.steps)}" if rollout.has_begun else "not begun"
    parts = [f"version {rollout.version}, {state_text(rollout.state, rollout.label)}, {step}."]
    parts.append(rollout.waiting or rollout.why)
    if rollout.decided_by:
        parts.append(f"Decided by: {', '.join(rollout.decided_by)}.")
    if rollout.state == "paused":
        parts.append(after_pause(rollout.service))
    return " ".join(parts).strip()


def _rejected_routes(shown: _Description) -> list[str]:
    """Describe the route that has failed most on the version that the rollout has rejected."""
    if shown.rollout is None or shown.rollout.state != "rolled_back":
        return []

    version = shown.rollout.version
    routes = [each for each in shown.traffic.routes or () if each.route and each.version == version]
    return [output.route_text(max(routes, key=lambda each: each.failures))] if routes else []


def _route_lines(traffic: ServiceTraffic) -> list[str]:
    """Describe the failing routes, or explain that the token may not see them."""
    if traffic.routes is None:
        return [_HIDDEN["routes"]] if traffic.current and traffic.current.errors else []

    return [output.route_text(route) for route in traffic.routes if not route.is_gone]


def _version_text(shown: VersionShare, traffic: ServiceTraffic) -> str:
    verdict = f"{shown.verdict} (not measured)" if shown.is_unmeasured else shown.verdict
    facts = f"{verdict}, {shown.healthy} usable, {shown.share:g}% of the calls"

    # Callers avoid a version that fails, so it may get far less than its share.
    calls = {row.version: row.current.requests for row in traffic.versions if row.current}
    if (total := sum(calls.values())) and (len(calls) > 1 or shown.share < 100):
        facts += f" wanted, {calls.get(shown.version, 0):,} of {total:,} reported"
    return f"{shown.version or '(none)'}: {facts}. {shown.why}"


def _traffic_text(traffic: ServiceTraffic) -> str:
    if traffic.current is None:
        return "unknown, because no consumer or provider has reported calls in the past 30 s"
    return _figures_text(traffic.current)


def _report_lines(traffic: ServiceTraffic, versions: Sequence[VersionShare]) -> list[str]:
    """Return the lines below the traffic's summary: its sources, statuses and oddities."""
    now = traffic.current
    if now is None:
        return []

    sentences = [f"last 30 s, sources: {sources_text(now.sources, now.unaccounted)}"]
    if now.sources == ["tcp"]:
        sentences.append("The calls inside TCP connections cannot be seen")
    if traffic.is_partial:
        sentences.append("Some data is missing, because it exceeds the limits.")
    lines = [". ".join(sentences)]

    if statuses := [f"{name} ({count:,})" for name, count in now.statuses.items()]:
        lines.append(f"statuses: {', '.join(statuses)}")
    if traffic.providers and len(now.sources) > 1:
        # The providers may know a cause that the consumers do not, such as "exception".
        lines.append(f"as the providers see it: {_figures_text(traffic.providers)}")

    if names := _called_without_share(traffic, versions):
        lines.append(
            f"These versions have no share, but got calls recently: {', '.join(names)}. If this "
            "lasts over a minute, a caller has an old list of instances. Check the gateways' logs."
        )
    return lines


def _called_without_share(traffic: ServiceTraffic, versions: Sequence[VersionShare]) -> list[str]:
    """Return the names of the versions that got calls although their share is 0%."""
    called = {row.version for row in traffic.versions if row.current and row.current.requests}
    without_share = [row.version for row in versions if not row.share]
    return [version or "(none)" for version in without_share if version in called]


def _ranked(rows: Iterable[tuple[str, TrafficFigures]]) -> list[str]:
    """Format named figures. Those with the most errors come first, because a list may be cut."""

    def rank(row: tuple[str, TrafficFigures]) -> tuple[float, float]:
        _, figures = row
        return -figures.errors, -figures.rate

    ranked = sorted(rows, key=rank)
    return [f"{name or '(none)'}: {_figures_text(figures)}" for name, figures in ranked]


def _drained_lines(shown: _Description) -> list[str]:
    last_calls = {last.id: last for last in shown.traffic.last_calls}
    called = {row.id for row in shown.traffic.instances if row.current.sources}
    lines: list[str] = []
    for record in filter(is_drained, shown.records):
        instance_id = record.instance.id
        last = last_calls.get(instance_id)
        if last and last.idle_by:
            state = "0 calls" if last.idle_by == "provider" else "0 calls from reporting callers"
        else:
            state = "called recently" if instance_id in called else "unknown, nobody reports now"

        if last and last.time_ms:
            when = f"last call reported at {output.time_text(last.time_ms)}"
        else:
            when = f"none reported since {output.time_text(shown.traffic.since_ms)}"
        lines.append(f"{instance_id}: {state}, {when}")
    return lines


def _caller_lines(traffic: ServiceTraffic, called_by: str) -> list[str]:
    """Describe the callers. ``called_by`` is an identity to name if no caller has reported."""
    if traffic.consumers is None:
        return [_HIDDEN["callers"]]
    if traffic.consumers:
        return _ranked((caller.consumer, caller.current) for caller in traffic.consumers)
    return [f"a client with the identity {called_by!r}" if called_by else "none reported"]


def _figures_text(figures: TrafficFigures) -> str:
    unit = "connections" if figures.sources == ["tcp"] else "req"
    parts = [f"{figures.rate:,.1f} {unit}/s", _errors_text(figures)]

    for status, count in figures.statuses.items():
        if status in _REJECTIONS:
            parts.append(f"{count:,} with status {status}")
    if figures.p99_ms is not None:
        parts.append(f"p99 {figures.p99_ms:,.1f} ms")
    if figures.overdue:
        parts.append(f"{figures.overdue:,} overdue")
    return ", ".join(parts)


def _errors_text(figures: TrafficFigures) -> str:
    rate = figures.error_rate
    if rate is None:
        text = "errors: -"
    elif 0 < rate < 0.001:
        text = "<0.1% errors"
    else:
        text = f"{rate:.1%} errors"
    return f"{text} ({figures.main_error})" if figures.main_error else text
