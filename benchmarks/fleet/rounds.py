"""Measure several sides in alternating rounds, and print their medians as a Markdown table."""

import statistics
from collections.abc import Callable, Mapping

OURS = "Waypost"
Figures = dict[str, float]
"""The costs of one side in one round, by the title of their row."""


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


def print_table(results: dict[str, list[Figures]], targets: dict[str, tuple[str, float]]) -> bool:
    """Print the medians, and return whether all targets are met.

    Args:
        results: The figures of each side in each round.
        targets: For a row, another side and the highest acceptable ratio to it.
    """
    lines = [["", *results, "Target"], ["---", *["---:"] * len(results), "---"]]
    is_met = True
    for title in results[OURS][0]:
        cells, verdict = [title], ""
        for side, rounds in results.items():
            values = [figures[title] for figures in rounds if title in figures]
            cells.append(format_number(statistics.median(values)) if values else "")
            if side == OURS or not values or min(values) <= 0:
                continue
            pairs = zip(results[OURS], values, strict=True)
            ratio = statistics.median(ours[title] / value for ours, value in pairs)
            cells[-1] += f" ({ratio:.2f} \N{MULTIPLICATION SIGN})"
            if title in targets and targets[title][0] == side:
                limit = targets[title][1]
                is_met &= ratio <= limit
                verdict = f"≤ {limit:g} \N{MULTIPLICATION SIGN} {side}: "
                verdict += f"{ratio:.2f}, met" if ratio <= limit else f"**{ratio:.2f}, missed**"
        lines.append([*cells, verdict])
    print("", *(f"| {' | '.join(cells[: None if targets else -1])} |" for cells in lines), sep="\n")
    return is_met


def format_number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
