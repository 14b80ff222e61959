"""The ``python -m simulator`` command.

It shows progress on a terminal and prints one line of JSON when piped. For a failing seed, it
shrinks the faults to a minimal set, prints the run to stderr and writes an HTML timeline.
"""

import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import click
import msgspec
lazy from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
)

from simulator.plan import ENGINES, Engine, generate_plan
from waypost._cli import exits
from waypost._cli.options import Word, is_json_chosen, json_option
from waypost._cli.output import is_for_people, print_json, print_table
lazy from simulator.many_seeds import Summary, run_all
lazy from simulator.report import format_run, render_page
lazy from simulator.run import Outcome, run_plan
lazy from simulator.shrink import shrink
lazy from simulator.trace import text

FAILURES_SHOWN: Final = 3
"""How many failing seeds are shrunk and reported in detail.

Shrinking is slow, so the rest are only listed.
"""


@click.command(short_help="Run whole clusters on virtual time.")
@click.option(
    "--engine",
    type=Word(["raft", "paxos"]),
    default="raft",
    show_default=True,
    help="The initial consensus engine. Some runs switch engines.",
)
@click.option("--seeds", type=click.IntRange(min=1), default=100, show_default=True)
@click.option("--first-seed", type=click.IntRange(min=0), default=0, show_default=True)
@click.option("--seed", type=click.IntRange(min=0), help="Run only this seed and print its events.")
@click.option("--trace", is_flag=True, help="Also print every message. Requires --seed.")
@click.option("--jobs", type=click.IntRange(min=1), default=1, show_default=True)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    help="The directory for the HTML timelines of failing seeds.",
)
@json_option
def simulate(
    engine: str,
    seeds: int,
    first_seed: int,
    seed: int | None,
    trace: bool,
    jobs: int,
    out: Path,
) -> int:
    """Simulate clusters under faults and check their invariants.

    A seed determines the cluster, its faults and its clients, so failures are reproducible on any
    machine.

    The exit code is 0 if all seeds pass and 5 if any seed fails.
    """
    chosen: Engine = next(each for each in ENGINES if each == engine)
    if trace and seed is None:
        raise click.UsageError("--trace requires --seed. Pass the seed that you want to trace.")
    if seed is not None:
        return _run_one(chosen, seed, out, trace=trace)
    return _run_many(chosen, range(first_seed, first_seed + seeds), jobs, out)


class _SeedSummary(msgspec.Struct, frozen=True):
    """The JSON output for a single seed."""

    seed: int
    engine: str
    steps: int
    virtual_s: float
    trace: str
    failed: str


class _RangeSummary(msgspec.Struct, frozen=True):
    """The JSON output for a range of seeds."""

    engine: str
    first_seed: int
    seeds: int
    steps: int
    virtual_s: float
    wall_s: float
    seeds_per_s: float
    slowest_convergence_ms: float
    failed: list[int]
    marks: dict[str, int]


def _run_one(engine: Engine, seed: int, out: Path, *, trace: bool) -> int:
    plan = generate_plan(seed, engine)
    outcome = run_plan(plan, details=True)
    failure = outcome.failure
    if is_json_chosen():
        reason = "" if failure is None else f"{failure.invariant}: {failure.description}"
        virtual = outcome.virtual_ns / 1e9
        print_json(_SeedSummary(seed, engine, outcome.steps, virtual, outcome.trace, reason))
    else:
        print(text(list(outcome.lines)) if trace else format_run(plan, outcome))
        print(f"\n{outcome.steps} steps, trace {outcome.trace}")
    if failure is None:
        return exits.OK
    _report_failure(engine, seed, out)
    return exits.NOT_AS_WANTED


def _run_many(engine: Engine, seeds: range, jobs: int, out: Path) -> int:
    summary = Summary(engine)
    for_people = is_for_people()
    began = time.perf_counter()
    outcomes: Iterable[Outcome] = run_all(engine, seeds, jobs)
    if for_people:
        outcomes = _with_progress(outcomes, summary, len(seeds))
    for outcome in outcomes:
        summary.add(outcome)
    wall = time.perf_counter() - began
    totals = _RangeSummary(
        engine,
        seeds.start,
        summary.seeds,
        summary.steps,
        round(summary.virtual_ns / 1e9, 3),
        round(wall, 3),
        round(summary.seeds / wall, 2),
        summary.slowest_convergence_ns / 1e6,
        sorted(summary.failed),
        dict(sorted(summary.marks.items())),
    )
    if for_people:
        _print_summary(totals)
    else:
        print_json(totals)
    for seed in totals.failed[:FAILURES_SHOWN]:
        _report_failure(engine, seed, out)
    return exits.NOT_AS_WANTED if totals.failed else exits.OK


def _report_failure(engine: Engine, seed: int, out: Path) -> None:
    """Shrink a failing seed, print its events and write its timeline."""
    plan = generate_plan(seed, engine)
    failure = run_plan(plan).failure
    assert failure is not None, (
        f"Seed {seed} passed on a rerun, so the simulation is not deterministic."
    )
    small, outcome = shrink(plan, failure.invariant)
    out.mkdir(parents=True, exist_ok=True)
    page = out / f"waypost-{engine}-{seed}.html"
    page.write_text(render_page(small, outcome), encoding="utf-8")
    print(f"{format_run(small, outcome)}\n\nWrote the timeline to {page}.\n", file=sys.stderr)


def _with_progress(outcomes: Iterable[Outcome], summary: Summary, total: int) -> Iterator[Outcome]:
    """Yield the outcomes while showing a progress bar."""
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[rate]:,.0f} steps/s, {task.fields[failed]} failed"),
    )
    began = time.perf_counter()
    with Progress(*columns) as progress:
        task = progress.add_task(f"{summary.engine} seeds", total=total, rate=0.0, failed=0)
        for outcome in outcomes:
            yield outcome
            elapsed = time.perf_counter() - began
            progress.update(
                task, advance=1, rate=summary.steps / elapsed, failed=len(summary.failed)
            )


def _print_summary(totals: _RangeSummary) -> None:
    print_table(
        ["REACHED", "TIMES"],
        [[name, f"{times:,}"] for name, times in totals.marks.items()],
        f"Ran {totals.seeds} {totals.engine} seeds with {totals.steps:,} steps and "
        f"{totals.virtual_s:,.0f} s of virtual time in {totals.wall_s:.1f} s "
        f"({totals.seeds_per_s:.1f} seeds/s). The slowest run converged in "
        f"{totals.slowest_convergence_ms:.0f} ms. Failed seeds: {len(totals.failed)} "
        f"{totals.failed[:10] or ''}",
    )
