"""Measure several sides in alternating rounds, and print their medians as a Markdown table."""

import statistics
from collections.abc import Callable, Iterable, Mapping

OURS = "Waypost"
Figures = dict[str, float]
"""The costs of one side in one round, by the title of their row."""
Targets = dict[str, tuple[str, float]]
"""For a row, another side and the highest acceptable ratio to it."""


def alternate(sides: Mapping[str, Callable[[], Figures]], count: int) -> dict[str, list[Figures]]:
    """Return the figures of each side. The order alternates, so that a drift cancels out."""
    results: dict[str, list[Figures]] = {side: [] for side in sides}
    for number in range(count):
        for side in list(sides)[:: -1 if number % 2 else 1]:
            results[side].append(figures := sides[side]())
            shown = "; ".join(
                f"{title}: {format_number(value)}" for title, value in figures.items()
            )
            print(f"Round {number + 1} of {count}, {side}. {shown}", flush=True)
    return results


def print_table(results: dict[str, list[Figures]], targets: Targets) -> bool:
    """Print the medians, and return whether all targets are met."""
    text, is_met = format_comparison(results, targets)
    print(f"\n{text}")
    return is_met


def format_comparison(
    results: dict[str, list[Figures]], targets: Targets, minimums: Targets | None = None
) -> tuple[str, bool]:
    """Return a table of each side's rounds, and whether all targets are met.

    ``minimums`` are the targets of rates, and have the lowest acceptable ratio instead.
    """
    minimums = minimums or {}
    targets = targets | minimums
    lines = [["", *results, "Target"], ["---", *["---:"] * len(results), "---"]]
    is_met = True
    for title in results[OURS][0]:
        cells, verdict = [title], ""
        for side, rounds in results.items():
            values = [figures[title] for figures in rounds if title in figures]
            cells.append(format_median(values) if values else "")
            if side == OURS or not values or min(values) <= 0:
                continue
            pairs = zip(results[OURS], values, strict=True)
            ratios = [ours[title] / value for ours, value in pairs]
            ratio = statistics.median(ratios)
            cells[-1] += f"<br>ratio {format_median(ratios, '{:.2f}'.format)}"
            if title in targets and targets[title][0] == side:
                limit = targets[title][1]
                sign, meets = ("≥", ratio >= limit) if title in minimums else ("≤", ratio <= limit)
                is_met &= meets
                verdict = f"{sign} {limit:g} \N{MULTIPLICATION SIGN} {side}: "
                verdict += f"{ratio:.2f}, met" if meets else f"**{ratio:.2f}, missed**"
        lines.append([*cells, verdict])
    return markdown(cells[: None if targets else -1] for cells in lines), is_met


def markdown(lines: Iterable[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def format_number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def format_median(values: list[float], show: Callable[[float], str] = format_number) -> str:
    """Return the median of some rounds, followed by their range."""
    return f"{show(statistics.median(values))} ({show(min(values))} to {show(max(values))})"
