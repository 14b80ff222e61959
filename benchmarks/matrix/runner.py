"""Run groups of rows, each in new namespaces, and print their costs."""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.against import ROOT
from benchmarks.matrix.bench import Bench, Row, cpu_s
from benchmarks.rounds import OURS, format_number, markdown
from waypost._base.os.open_files import raise_files_max

ROUNDS = 3
LONG_ROUND_S = 0.3
"""A second round with this much CPU time is exact enough. The first may still fill caches."""
ROW_TIMEOUT_S = 180
GROWTH_MAX, RATIO_MAX = 2, 3
"""A row is a gap above this growth, or above this ratio to its peer or floor."""
_UNSHARE = "unshare", "--net", "--pid", "--mount-proc", "--kill-child"


class Group(NamedTuple):
    """Rows that share their servers. Each row is measured before the function continues."""

    rows: Callable[[Bench, int], Iterator[Row]]
    sizes: tuple[int, ...] = (1,)

    @property
    def name(self) -> str:
        return self.rows.__name__


class Cost(NamedTuple):
    """The result of a row at one size. It has either the CPU time per unit or an error."""

    row: str
    side: str
    size: int
    cpu_s: float = 0
    error: str = ""


def main(
    command: Sequence[str], description: str, groups: Sequence[Group], arguments: Sequence[str]
) -> int:
    """Return 1 if a row failed. ``python -m COMMAND`` must call this function."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {' '.join(command)}",
        description=description,
        epilog="\n".join(f"{each.name:11}{each.rows.__doc__}" for each in groups),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only",
        action="append",
        metavar="WORD",
        help="a group, a word of its description, or GROUP:WORD for some of its rows; repeatable",
    )
    parser.add_argument("--scale", type=float, default=1, metavar="N", help="multiply the sizes")
    parser.add_argument("--other", metavar="BUILD", help="a virtual environment to compare with")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="1 also counts cold caches")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if not (chosen := choose(groups, options.only or [""])):
        parser.error("No group matches --only. See --help for the groups.")
    if options.inside:
        _print_costs(*chosen[0], options.scale, options.rounds, options.inside)
        return 0

    def costs_of(python: str, group: Group, word: str) -> list[Cost]:
        inner = f"--only={group.name}:{word}", f"--scale={options.scale}", f"--inside={python}"
        line = [*_UNSHARE, sys.executable, "-m", *command, *inner, f"--rounds={options.rounds}"]
        done = subprocess.run(line, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        costs = [Cost(*json.loads(each)) for each in done.stdout.splitlines()]
        if done.returncode:
            costs.append(Cost("The group", OURS, 0, error=f"exit code {done.returncode}"))
        return costs

    has_failed = False
    for group, word in chosen:
        began_s, costs, others = time.monotonic(), costs_of(sys.executable, group, word), []
        if options.other:
            others = costs_of(str(Path(options.other, "bin/python").absolute()), group, word)
        print(f"\n## {group.name} ({time.monotonic() - began_s:.0f} s)\n\n{group.rows.__doc__}\n")
        print(format_costs(costs, others), flush=True)
        has_failed |= any(each.error for each in costs)
    return int(has_failed)


def choose(groups: Sequence[Group], filters: Iterable[str]) -> list[tuple[Group, str]]:
    """Return the groups that ``--only`` selects, each with the word that its rows must have."""
    chosen = []
    for text in filters:
        name, _, word = text.lower().partition(":")
        named = [each for each in groups if each.name == name]
        described = [each for each in groups if name in str(each.rows.__doc__).lower()]
        chosen += [(each, word) for each in named or described]
    return chosen


def _print_costs(group: Group, word: str, scale: float, rounds: int, python: str) -> None:
    def time_out(*_: object) -> None:
        raise RuntimeError(f"No result after {ROW_TIMEOUT_S} s.")

    raise_files_max()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith("WAYPOST_"):
            del os.environ[name]
    signal.signal(signal.SIGALRM, time_out)
    sizes = [max(1, round(size * scale)) for size in group.sizes] if group.sizes[1:] else [1]
    for size in sizes:
        signal.alarm(ROW_TIMEOUT_S)
        with contextlib.redirect_stdout(sys.stderr), Bench(python) as bench:
            for cost in measure(group.rows(bench, size), word, size, bench, rounds):
                print(json.dumps(cost), file=sys.__stdout__, flush=True)
                signal.alarm(ROW_TIMEOUT_S)


def measure(
    rows: Iterator[Row], word: str, size: int, bench: Bench, rounds: int = ROUNDS
) -> Iterator[Cost]:
    """Measure the rows whose name has the word. A failed row does not stop the others."""
    try:
        for row in rows:
            is_wanted = word in row.name.lower()
            if not is_wanted and not row.is_step:
                continue
            try:
                cost = Cost(row.name, row.side, size, _best_round_s(row, bench, rounds))
            except Exception as error:  # noqa: BLE001
                cost = Cost(row.name, row.side, size, error=repr(error))
            if is_wanted or cost.error:
                yield cost
    except Exception as error:  # noqa: BLE001
        yield Cost("The setup of the remaining rows", OURS, size, error=repr(error))


def _best_round_s(row: Row, bench: Bench, rounds: int) -> float:
    def used_s() -> float:
        return bench.commands_s + sum(map(cpu_s, row.pids))

    rounds_s = [0.0] * (1 if row.is_step else rounds)
    for number in range(len(rounds_s)):
        if row.before:
            row.before()
        before_s = used_s()
        for _ in range(row.repeats):
            row.action()
        rounds_s[number] = used_s() - before_s
        if number and rounds_s[number] > LONG_ROUND_S:
            break
    return min(rounds_s[: number + 1]) / row.repeats / row.units


def format_costs(costs: Sequence[Cost], others: Sequence[Cost] = ()) -> str:
    """Return a table with the gaps in bold, followed by the errors.

    The ratios to the peers and to the other build are those of the largest size.
    """
    sizes = sorted({each.size for each in costs if not each.error})
    ours, theirs = (
        {(each.row, each.side, each.size): each.cpu_s for each in build if each.cpu_s}
        for build in (costs, others)
    )

    def ratio(one: float | None, other: float | None, limit: float = float("inf")) -> str:
        if not one or not other:
            return ""
        return f"**{one / other:.2f}**" if one / other > limit else f"{one / other:.2f}"

    titles = [f"N = {size:,}" if sizes != [1] else "Cost" for size in sizes]
    lines = [["CPU time, µs", *titles, "Growth", "Peer or floor", "Other build"]]
    lines.append(["---", *["---:"] * (len(lines[0]) - 1)])
    for row in dict.fromkeys(row for row, side, _ in ours if side == OURS):
        figures = [ours.get((row, OURS, size)) for size in sizes]
        peers = [
            f"{ratio(figures[-1], peer_s, RATIO_MAX)} \N{MULTIPLICATION SIGN} {side}"
            for (name, side, size), peer_s in ours.items()
            if (name, size) == (row, sizes[-1]) and side != OURS and figures[-1]
        ]
        cells = [format_number(each * 1e6) if each else "" for each in figures]
        growth = ratio(figures[-1], figures[0], GROWTH_MAX) if sizes[1:] else ""
        other = ratio(figures[-1], theirs.get((row, OURS, sizes[-1])))
        lines.append([row, *cells, growth, ", ".join(peers), other])
    errors = [
        f"\nFAILED{where}: {each.row} ({each.side}, N = {each.size:,}): {each.error[:600]}"
        for where, build in (("", costs), (" in the other build", others))
        for each in build
        if each.error
    ]
    return markdown(cells[: None if others else -1] for cells in lines) + "".join(errors)
