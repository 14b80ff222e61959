"""The ``waypost rollout`` commands, which start, follow and control the rollout of a version."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import client_command
from waypost._cli.options import duration
from waypost._cli.output import styled
from waypost._cli.split import healthy_by_version
from waypost._cli.terminal import warn
from waypost._client.registry import core_of
from waypost._protocol.durations import format_duration
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.rollouts import (
    RolloutAction,
    RolloutRequest,
    RolloutStatus,
    VersionFigures,
)
from waypost._protocol.traffic import sources_text
from waypost.errors import UnknownRollout, WaypostError

if TYPE_CHECKING:
    from rich.console import RenderableType

POLL_S: Final = 1.0
"""The interval between status requests. Nodes decide at the same interval."""
OUTAGE_S_MAX: Final = 300.0
"""How long to keep following a rollout without a response. This outlasts a cluster's restart."""
_REPEAT_S: Final = 30.0
"""The longest pause between two lines in a pipe, so that a pipeline's log shows progress."""
_BAR_CELLS: Final = 30
"""The width of the bar for the hold time, which fits an 80-column terminal with its labels."""
_COLORS: Final = {"running": "cyan", "paused": "yellow", "completed": "green"}


class _StartsByDefault(click.Group):
    """A group that runs ``start`` unless the first argument names another subcommand."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_start = args and args[0] not in (*self.commands, *ctx.help_option_names)
        if is_start and len(args) > 1 and args[1] in self.commands and args[0][:1] != "-":
            raise click.UsageError(
                f"The action comes before the service. Run 'waypost rollout {args[1]} {args[0]}'.",
                ctx,
            )
        return super().parse_args(ctx, ["start", *args] if is_start else args)


@click.group(cls=_StartsByDefault, short_help="Roll out a version, and roll back if it is worse.")
def rollout() -> None:
    """Move a service's traffic to a new version in steps, and roll back if the version is worse.

    \b
    The word 'start' is optional:
      waypost rollout orders --to 2.15 --steps 1,10,50,100 --hold 2m
    """


def _percentages(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(each.strip().removesuffix("%")) for each in text.split(","))
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a list of percentages. Use a list such as 1,10,50,100."
        ) from None


@rollout.command("start")
@click.argument("name")
@click.option("--to", "version", required=True, metavar="VERSION", help="The new version.")
@click.option(
    "--steps",
    type=_percentages,
    default=",".join(f"{step:g}" for step in RolloutPlan().steps),
    show_default=True,
    metavar="PERCENTAGES",
    help="The new version's share of the calls in each step.",
)
@click.option(
    "--hold",
    type=duration,
    default=f"{RolloutPlan().hold_ms // 60_000}m",
    show_default=True,
    metavar="DURATION",
    help="The minimum duration of each step.",
)
@click.option("--no-wait", is_flag=True, help="Exit as soon as the rollout has started.")
@client_command("roll out {name}")
async def start(
    registry: "waypost.Registry",
    name: str,
    version: str,
    steps: tuple[float, ...],
    hold: float,
    no_wait: bool,
) -> int:
    """Start a rollout of the service NAME, and follow it until it ends.

    The registry runs the rollout, so it continues if you interrupt this command. Running the same
    command again follows the same rollout.

    \b
    Exit codes: 0 completed, 5 rolled back or aborted.
    """
    plan = RolloutPlan(steps=steps, hold_ms=round(hold * 1000))
    request = RolloutRequest(name, "start", version, plan)
    started = await core_of(registry).rollout(request)
    if started.warning:
        warn(started.warning)
    with suppress(WaypostError):  # The rollout has started, so a hint must not fail the command.
        registered = await healthy_by_version(registry, name)
        if registered and version not in registered:
            warn(
                f"No instance has version {version!r}, so the rollout waits for one. The "
                f"registered versions are {', '.join(map(repr, sorted(registered)))}. If the "
                f"version is misspelled, run 'waypost rollout abort {name}'."
            )
    return await _show(registry, started, follows=not no_wait)


@rollout.command("status")
@click.argument("name")
@click.option("--wait", is_flag=True, help="Follow the rollout until it ends.")
@client_command("get the rollout of {name}")
async def status(registry: "waypost.Registry", name: str, wait: bool) -> int:
    """Show the latest rollout of the service NAME.

    \b
    Exit codes: 0 in progress or completed, 1 no rollout, 5 rolled back or aborted.
    """
    current = await core_of(registry).rollout(RolloutRequest(name, "status"))
    return await _show(registry, current, follows=wait)


def _add_action(action: RolloutAction, summary: str) -> None:
    @rollout.command(action, help=summary)
    @click.argument("name")
    @client_command(f"{action} the rollout of {{name}}")
    async def _(registry: "waypost.Registry", name: str) -> None:
        _print(current := await core_of(registry).rollout(RolloutRequest(name, action)))
        if current.warning:
            warn(current.warning)


_add_action("pause", "Stay at the current step. A bad version is still rolled back.")
_add_action("resume", "Continue a paused rollout, and hold its step again.")
_add_action("abort", "End a rollout, and return all traffic to the old version.")


async def _show(registry: "waypost.Registry", current: RolloutStatus, *, follows: bool) -> int:
    """Print a status, or its updates until the rollout ends. Return the exit code."""
    if follows and current.is_active:
        show = _show_live if output.is_for_people() else _show_lines
        try:
            current = await show(follow(registry, current))
        except asyncio.CancelledError:
            warn(f"The rollout continues. Use 'waypost rollout abort {current.service}' to end it.")
            raise
    _print(current)
    if current.is_active or current.state == "completed":
        return exits.OK
    if not output.is_for_people() and not output.is_json_chosen():
        warn(f"The rollout was {_state_text(current)}. {current.why}")
    return exits.NOT_AS_WANTED


async def follow(
    registry: "waypost.Registry", first: RolloutStatus
) -> AsyncGenerator[RolloutStatus, None]:
    """Yield a rollout's status every second. The last status is that of its end."""
    current, heard_s, has_warned = first, time.monotonic(), False
    while current.is_active:
        yield current
        await asyncio.sleep(POLL_S)
        try:
            current = await core_of(registry).rollout(RolloutRequest(first.service, "status"))
        except WaypostError as error:
            if not error.retryable or time.monotonic() - heard_s > OUTAGE_S_MAX:
                raise
            if not has_warned:
                warn(f"Cannot get the rollout's status, and will keep trying. {error}")
            has_warned = True
            continue
        heard_s, has_warned = time.monotonic(), False
        if current.started_ms != first.started_ms:
            raise UnknownRollout(
                f"Another rollout has replaced that of version {first.version}. Run 'waypost "
                f"history {first.service}' to see how it ended."
            )
    yield current


async def _show_live(statuses: AsyncIterator[RolloutStatus]) -> RolloutStatus:
    from rich.live import Live

    with Live(auto_refresh=False, transient=True) as live:
        while (current := await anext(statuses)).is_active:
            live.update(_render(current), refresh=True)
    return current


async def _show_lines(statuses: AsyncIterator[RolloutStatus]) -> RolloutStatus:
    printed, printed_s = None, 0.0
    while (current := await anext(statuses)).is_active:
        phase = current.state, current.step, bool(current.waiting)
        if phase != printed or time.monotonic() - printed_s > _REPEAT_S:
            printed, printed_s = phase, time.monotonic()
            output.print_json(current)
    return current


def _print(current: RolloutStatus) -> None:
    if output.is_for_people():
        from rich.console import Console

        Console().print(_render(current))
    else:
        output.print_json(current)


def _render(current: RolloutStatus) -> "RenderableType":
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    color = _COLORS.get(current.state, "red")
    title = styled(f"Rollout of {current.service} {current.version}: ", "bold")
    lines: list[RenderableType] = [title.append(_state_text(current), color)]
    steps = [
        styled(f"[{step:g}%]", color) if at == current.step else styled(f"{step:g}%", "dim")
        for at, step in enumerate(current.steps)
    ]
    lines.append(Text("Steps   ") + Text(" > ").join(steps))
    shares = ", ".join(f"{name or '(none)'} {share:g}%" for name, share in current.shares.items())
    lines.append(styled(f"Split   {shares}", ""))
    if current.state == "running" and current.hold_left_ms:
        left = min(_BAR_CELLS, round(_BAR_CELLS * current.hold_left_ms / current.hold_ms))
        bar = Text("Hold    ").append("━" * (_BAR_CELLS - left), color).append("─" * left, "dim")
        lines.append(
            bar.append(f" {format_duration(-(-current.hold_left_ms // 1000) * 10**9)} left")
        )
    if current.new is not None and current.old is not None:
        headings = "THIS STEP", "CALLS", "ERRORS", "P50", "P90", "SOURCES"
        table = Table(*headings, box=None, pad_edge=False)
        table.add_row(styled(current.version, ""), *_cells(current.new))
        table.add_row("old", *_cells(current.old))
        lines += ["", table]
    if note := current.why or current.waiting:
        consumer = f" The consumer is {current.disputed_by}." if current.disputed_by else ""
        lines += ["", styled(note + consumer, "yellow" if current.waiting else color)]
    return Group(*lines)


def _cells(figures: VersionFigures) -> list[str]:
    errors = f"{figures.errors / figures.requests:.1%}" if figures.requests else "-"
    times = ("-" if each is None else f"{each:,g} ms" for each in (figures.p50_ms, figures.p90_ms))
    sources = sources_text(figures.sources, figures.unaccounted) or "-"
    return [f"{figures.requests:,}", errors, *times, sources]


def _state_text(current: RolloutStatus) -> str:
    return current.state.replace("_", " ")
