"""The ``waypost rollout`` commands, which start, follow and control the rollout of a version."""

import asyncio
import math
import time
from contextlib import aclosing, suppress
from typing import Any, Final

import click
from click.core import ParameterSource
from msgspec.structs import replace
lazy from rich.console import Console, Group, RenderableType
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.durations import format_duration
from waypost._base.protocol.reports.traffic import sources_text
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import (
    RolloutStatus,
    VersionFigures,
    after_pause,
    after_rejection,
)
from waypost._base.protocol.routing.rules import state_text
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command, in_namespace
from waypost._cli.default_group import DefaultGroup
from waypost._cli.options import duration, is_json_chosen, with_options
from waypost._cli.output import styled
from waypost._client.rollouts import follow
from waypost.errors import Denied, Invalid, Overloaded
from waypost.model._names import command_argument

_PLAN: Final = RolloutPlan()  # The default plan, which provides the defaults of the options.

# The longest pause between two lines in a pipe, so that a pipeline's log shows progress.
_REPEAT_S: Final = 30.0

# The width of the bar for the hold time, which fits an 80-column terminal with its labels.
_BAR_CELLS: Final = 30

_COLORS: Final = {"running": "cyan", "paused": "yellow", "completed": "green"}


@click.group(cls=DefaultGroup, default="start")
def rollout() -> None:
    """Give a canary a growing share of the calls, and reject it if it is worse.

    \b
    The word 'start' is optional:
      waypost rollout orders --to 2.15
    """


def _percentages(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(step.strip().removesuffix("%")) for step in text.split(","))
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a list of percentages. Use a list such as 5,25,50."
        ) from None


def _factor(text: str) -> float:
    try:
        return float(str(text).removesuffix("x"))
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a number. Write a factor, such as 1.5x."
        ) from None


# The options whose names and units are those of `Registry.start_rollout`.
_plan_options: Final = with_options(
    click.option(
        "--steps",
        type=_percentages,
        default=",".join(f"{step:g}" for step in _PLAN.steps),
        show_default=True,
        metavar="PERCENTAGES",
        help="The limit for the canary's share of the calls in each step.",
    ),
    click.option(
        "--hold",
        type=duration,
        metavar="DURATION",
        help="The shortest time of each step. By default, the last step lasts 80 s and the others "
        "10 s. If nobody calls the service, the default steps end after 30 s in total.",
    ),
    click.option(
        "--max-slowdown",
        type=_factor,
        default=f"{_PLAN.max_slowdown:g}x",
        show_default=True,
        metavar="FACTOR",
        help="The factor by which the latency may exceed the old version's.",
    ),
    click.option(
        "--deadline",
        type=duration,
        metavar="DURATION",
        help="If the canary has had too few calls when its steps are over, let it continue until "
        "it has run for this long in total.",
    ),
)


@rollout.command("start", short_help="Make a version a canary, and wait for the verdict.")
@click.argument("name")
@click.option("--to", "version", required=True, metavar="VERSION", help="The new version.")
@_plan_options
@click.option("--no-wait", is_flag=True, help="Exit as soon as the rollout has started.")
@client_command("roll out {name}")
async def start(
    registry: waypost.Registry, name: str, version: str, no_wait: bool, **plan: Any
) -> int:
    """Make a version of the service NAME a canary, and wait for the verdict.

    The version may start before or after this command. The registry runs the rollout, so it
    continues if you interrupt the command. Until it ends, the same command follows it again.

    If 'waypost apply' has declared a plan for the service, that plan replaces the defaults. It
    also has the other settings, such as webhooks (see docs/reference/apply.md).

    \b
    Exit codes: 0 accepted, 5 rejected or canceled, 6 paused after a failure.
    """
    context = click.get_current_context()
    # Send only the options that the user gave, so that a declared plan applies to the others.
    source_of = context.get_parameter_source
    chosen = {
        key: value for key, value in plan.items() if source_of(key) != ParameterSource.DEFAULT
    }

    had_split = False
    with suppress(Denied, Overloaded):  # Only the warning needs this read.
        had_split = bool((await registry.splits(name)).splits)

    try:
        started = await registry.start_rollout(name, version, **chosen)
    except Invalid as error:
        # Name the option in the error, if the invalid field has one. Durations end in "_ms".
        for option in context.command.params:
            if option.name == error.field.removesuffix("_ms"):
                raise click.BadParameter(error.message, context, option) from None
        raise

    if had_split:
        warn("The rollout has replaced the split. Stop any old version that must not get calls.")
    return await _show(registry, started, follows=not no_wait)


@rollout.command("status")
@click.argument("name")
@click.option("--wait", is_flag=True, help="Follow the rollout until it ends.")
@client_command("get the rollout of {name}")
async def status(registry: waypost.Registry, name: str, wait: bool) -> int:
    """Show the latest rollout of the service NAME.

    \b
    Exit codes: 0 in progress or accepted, 1 no rollout, 5 rejected or canceled,
    6 paused after a failure.
    """
    return await _show(registry, await registry.rollout(name), follows=wait)


@click.command("rollouts", short_help="List the latest rollout of each service.")
@client_command("list the rollouts")
async def list_rollouts(registry: waypost.Registry) -> None:
    """List the latest rollout of each service, beginning with the active ones."""
    listed = await registry.rollouts()
    listed = replace(listed, rollouts=in_namespace(registry, listed.rollouts))
    headings = "SERVICE", "VERSION", "STATE", "STEP", "SHARE", "STARTED", "NOTE"
    rows = map(_row, listed.rollouts)
    output.print_list(listed, headings, rows, if_empty="There are no rollouts.")
    if listed.has_more:
        warn("The list was too long and is incomplete. Show the status of one service.")


@rollout.command()
@click.argument("name")
@client_command("pause the rollout of {name}")
async def pause(registry: waypost.Registry, name: str) -> None:
    """Stay at the current step. A fault still rejects the version."""
    _Display().finish(await registry.pause_rollout(name))


@rollout.command()
@click.argument("name")
@client_command("resume the rollout of {name}")
async def resume(registry: waypost.Registry, name: str) -> None:
    """Continue a paused rollout, and hold its step again."""
    _Display().finish(await registry.resume_rollout(name))


@rollout.command()
@click.argument("name")
@client_command("abort the rollout of {name}")
async def abort(registry: waypost.Registry, name: str) -> None:
    """Reject the canary, and return its calls to the old version."""
    _Display().finish(await registry.abort_rollout(name))


@rollout.command(short_help="Accept a version at once.")
@click.argument("name")
@click.argument("version", default="")
@client_command("promote a version of {name}")
async def promote(registry: waypost.Registry, name: str, version: str) -> None:
    """Accept a version at once, even if it was rejected or has not started.

    VERSION defaults to that of the latest rollout of the service NAME, unless it was rejected.
    """
    _Display().finish(await registry.promote_rollout(name, version))


class _Display:
    """Shows the statuses of one rollout: in place on a terminal, and as JSON lines in a pipe."""

    def __init__(self) -> None:
        self._live: Live | None = None  # The terminal's area for the status, while one is shown.

        # The warnings that have been printed, so that none is repeated.
        self._warnings = set[str]()

        # The main fields of the last status that was printed to a pipe. The next line is printed
        # when one of them changes, or after `_REPEAT_S`.
        self._phase: tuple[object, ...] = ()

        self._printed_s = 0.0  # When the last line was printed to a pipe.

    def update(self, current: RolloutStatus) -> None:
        self._warn_of(current)
        if output.is_for_people():
            if self._live is None:
                self._live = Live(auto_refresh=False, transient=True)
                self._live.start()
            self._live.update(_render(current), refresh=True)
            return

        phase = current.state, current.shares, bool(current.waiting), current.step
        if phase == self._phase and time.monotonic() - self._printed_s < _REPEAT_S:
            return

        output.print_json(current)
        if phase != self._phase and current.state == "paused":
            _explain(current)
        self._phase = phase
        self._printed_s = time.monotonic()

    def finish(self, current: RolloutStatus) -> None:
        self.clear()
        if output.is_for_people():
            Console().print(_render(current))
        else:
            output.print_json(current)
        self._warn_of(current)

    def warn(self, message: str) -> None:
        """Print a message to stderr, above the status."""
        self.clear()
        warn(message)

    def clear(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def _warn_of(self, current: RolloutStatus) -> None:
        # A rollout that has not begun may be waiting for a misspelled version. The stdout of a
        # pipeline is often not logged, so also print to stderr what the rollout is waiting for.
        messages = [current.warning]
        if not current.has_begun and not output.is_for_people():
            messages.append(current.waiting)

        for message in messages:
            if message and message not in self._warnings:
                self._warnings.add(message)
                self.warn(message)


async def _show(registry: waypost.Registry, current: RolloutStatus, *, follows: bool) -> int:
    """Print a status, or its updates until the rollout ends. Return the exit code."""
    display = _Display()
    if follows:
        try:
            async with aclosing(follow(current, registry.rollout, display.warn)) as statuses:
                while True:
                    current = await anext(statuses)
                    if not current.is_active or current.needs_operator:
                        break
                    display.update(current)
        except asyncio.CancelledError:
            display.warn(
                "The rollout continues. "
                f"Use 'waypost rollout abort {command_argument(current.service)}' to end it."
            )
            raise
        finally:
            display.clear()

    display.finish(current)
    # The label says how a completed rollout accepted its version: "passed", "not measured" or
    # "promoted". Only "passed" needs no explanation.
    if current.state != "running" and current.label != "passed":
        _explain(current)

    if current.needs_operator:
        return exits.PAUSED
    if current.is_active or current.state == "completed":
        return exits.OK
    return exits.NOT_AS_WANTED


def _explain(current: RolloutStatus) -> None:
    """Print the reason for the state to stderr, unless people can read it on stdout."""
    if not output.is_for_people() and not is_json_chosen():
        warn(f"The rollout was {_state_text(current)}. {_reason(current)}")


def _reason(current: RolloutStatus) -> str:
    """Explain the state of a rollout, and say what the user can do next."""
    parts = [current.why or current.waiting]
    if current.decided_by:
        parts.append(f"Decided by: {', '.join(current.decided_by)}.")
    if current.state == "paused":
        parts.append(after_pause(current.service))
    if current.state in ("rolled_back", "aborted"):
        parts.append(after_rejection(current.service, current.version))
    return " ".join(parts)


def _row(current: RolloutStatus) -> list[str | Text]:
    note = current.warning or current.waiting
    if not note and current.state != "completed":
        note = current.why
    # The first sentence states the problem, and 'waypost rollout status' shows the rest.
    first_sentence, _, _ = note.partition(". ")

    return [
        current.service,
        current.version,
        styled(_state_text(current), _color_of(current)),
        f"{current.step + 1} of {len(current.steps)}" if current.has_begun else "not begun",
        f"{current.shares.get(current.version, 0):g}%",
        output.time_text(current.started_ms),
        first_sentence,
    ]


def _render(current: RolloutStatus) -> RenderableType:
    """Lay out a status for a terminal: title, progress, figures of the versions, and reason."""
    color = _color_of(current)
    title = styled(f"Rollout of {current.service} {current.version}: ", "bold")

    facts = Table.grid(padding=(0, 2))
    facts.add_row("Steps", _steps_text(current, color))
    shares = ", ".join(f"{name or '(none)'} {share:g}%" for name, share in current.shares.items())
    facts.add_row("Shares", styled(shares, ""))

    if current.state == "running" and current.hold_left_ms and current.step_hold_ms:
        exact_cells_left = _BAR_CELLS * current.hold_left_ms / current.step_hold_ms
        cells_left = min(_BAR_CELLS, round(exact_cells_left))
        bar = Text()
        bar.append("━" * (_BAR_CELLS - cells_left), color)
        bar.append("─" * cells_left, "dim")
        facts.add_row("Hold", bar.append(f" {_time_text(current.hold_left_ms)} left"))
    if current.witnesses:
        facts.add_row("Witnesses", styled(", ".join(current.witnesses), ""))

    lines: list[RenderableType] = [title.append(_state_text(current), color), facts]
    if current.new is not None and current.old is not None and current.has_begun:
        headings = "VERSION", "CALLS", "ERRORS", "P50", "P90", "SOURCES"
        table = Table(*headings, box=None, pad_edge=False)
        table.add_row(styled(current.version, ""), *_cells(current.new))
        table.add_row("old", *_cells(current.old))
        lines += ["", table]
        if current.evidence:
            lines += ["", styled(current.evidence, "")]

    if note := _reason(current):
        lines += ["", styled(note, "yellow" if current.waiting else color)]
    return Group(*lines)


def _steps_text(current: RolloutStatus, color: str) -> Text:
    texts: list[Text] = []
    for index, step in enumerate(current.steps):
        text = f"{step:g}%"
        is_current = index == current.step and current.has_begun
        texts.append(styled(f"[{text}]", color) if is_current else styled(text, "dim"))

    if not current.has_begun:
        texts.insert(0, styled("[not begun]", color))
    return styled(" > ", "").join(texts)


def _time_text(left_ms: int) -> str:
    whole_seconds = math.ceil(left_ms / 1000)
    left_ns = whole_seconds * 10**9
    return format_duration(left_ns)


def _cells(figures: VersionFigures) -> list[str]:
    """Return the cells from CALLS to SOURCES for one version."""
    # The calls inside a TCP connection cannot be seen, so a count of 0 errors would mislead.
    can_see_errors = figures.errors or figures.sources != ("tcp",)
    is_known = figures.requests and can_see_errors
    errors = f"{figures.errors / figures.requests:.1%}" if is_known else "-"
    times = ("-" if ms is None else f"{ms:,g} ms" for ms in (figures.p50_ms, figures.p90_ms))
    sources = sources_text(figures.sources, figures.unaccounted) or "-"
    return [f"{figures.requests:,}", errors, *times, sources]


def _color_of(current: RolloutStatus) -> str:
    return "yellow" if current.label == "not measured" else _COLORS.get(current.state, "red")


def _state_text(current: RolloutStatus) -> str:
    return state_text(current.state, current.label)
