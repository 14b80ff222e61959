"""The ``waypost ps`` command, which shows what should run on each machine, and what does."""

from typing import Final

import click
import msgspec
lazy from rich.text import Text

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.applications import environment_of
from waypost._base.protocol.native.placements import (
    ApplicationHealth,
    ApplicationList,
    PlacementHealth,
    PlacementState,
)
from waypost._base.protocol.native.programs import role_of
from waypost._base.protocol.native.wire import Inspect
from waypost._cli import output
from waypost._cli.client_commands import client_command
from waypost._client.registry import core_of
from waypost.errors import Invalid

_HEADINGS: Final = ("MACHINE", "PROGRAM", "SHOULD RUN", "RUNS", "STATE", "AGE", "FOLDER", "BUILD")
_STYLES: Final[dict[PlacementState, str]] = {
    "healthy": "green",
    "running": "green",
    "succeeded": "green",
    "unrecorded": "yellow",
    "missing": "red",
    "unhealthy": "red",
    "failed": "red",
    "lost": "red",
}
_FIRST_DEPLOY: Final = "An application appears with its next 'waypost deploy'."
_AGE_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "min": 60_000}


@click.command()
@click.argument("application", default="")
@client_command("list the deployed programs", has_namespace=False)
async def ps(registry: waypost.Registry, application: str) -> None:
    """Show the deployed programs of APPLICATION, or of all applications, by machine.

    Each row compares what 'waypost deploy' has recorded with what runs. The folder is that of the
    version that should run, and the build is the Waypost with which it starts next. The age is the
    time since a replica last started or changed its health. A job that is not running shows its
    latest run. The last line has the names for 'waypost deploy --rollback --to'.

    The command needs a viewer's or an admin's token, and no SSH.
    """
    body = await core_of(registry).inspect(Inspect("applications"))
    listed = msgspec.json.decode(body, type=ApplicationList)
    if application:
        listed = _only(application, listed)

    if not listed.applications:
        warn(f"The registry has no record of an application. {_FIRST_DEPLOY}")
    if not output.is_for_people():
        output.print_json(listed)
        return

    if listed.is_cut_off:
        output.print_warning("This node is cut off from its cluster, so its view may be outdated.")
        placements = [each for health in listed.applications for each in health.placements]
        if any(placement.is_singleton for placement in placements):
            output.print_warning("A singleton stops unless it can reach a quorum.")
    for number, health in enumerate(listed.applications):
        if number:
            output.echo("")
        _print_application(health)


def _only(name: str, found: ApplicationList) -> ApplicationList:
    chosen = [health for health in found.applications if health.name == name]
    if not chosen:
        raise Invalid(
            f"The registry has no record of {name!r}. Run 'waypost ps' to see all applications. "
            f"{_FIRST_DEPLOY}"
        )
    return ApplicationList(chosen, found.is_cut_off)


def _print_application(application: ApplicationHealth) -> None:
    note = ""
    if application.is_deploying:
        note = "(a deploy is running, or was just interrupted)"
    elif application.is_unfinished:
        note = "(only a part of the latest release runs; deploy again, or roll back)"

    if environment := environment_of(application.name):
        note = f"(deployed with --namespace {environment}) {note}".strip()

    output.print_line(output.styled(application.name, "bold"), note)

    if application.placements:
        output.print_table(_HEADINGS, map(_row_of, application.placements))
        for placement in application.placements:
            if placement.why:
                output.print_line(f"{placement.program} on {placement.machine}:", placement.why)
    else:
        output.echo("It has no deployed programs.")

    if names := application.releases:
        marked = [f"{name} (current)" if name == application.release else name for name in names]
        output.print_line("Releases, newest first:", ", ".join(marked))


def _row_of(placement: PlacementHealth) -> list[str | Text]:
    count = f"{placement.wanted} \N{MULTIPLICATION SIGN} " if placement.wanted else ""
    style = "" if placement.label in ("standby", "unknown") else _STYLES.get(placement.state, "")
    return [
        placement.machine,
        placement.program,
        f"{count}{placement.version}" or "-",
        _replicas_text(placement),
        output.styled(placement.label, style),
        _age_text(placement.age_ms),
        placement.folder or "-",
        placement.build or "-",
    ]


def _replicas_text(placement: PlacementHealth) -> str:
    """Count the replicas by their state, and name each version that should not run."""
    parts = list[str]()
    for group in placement.replicas:
        version = "" if group.version == placement.version else f" ({group.version})"
        state: str = group.state
        if placement.is_singleton and placement.kind == "worker":
            state = role_of(
                is_standby=placement.is_standby, is_unconfirmed=placement.is_unconfirmed
            )
        parts.append(f"{group.count} {state}{version}")
    return ", ".join(parts) or "-"


def _age_text(age_ms: int | None) -> str:
    if age_ms is None:
        return "-"
    for unit, unit_ms in _AGE_UNITS_MS.items():
        if age_ms >= unit_ms:
            return f"{age_ms // unit_ms} {unit}"
    return f"{age_ms // 1000} s"
