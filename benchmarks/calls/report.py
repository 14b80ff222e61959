"""Print the medians of several rounds as a Markdown table, with a column for each library."""

import statistics
from typing import NamedTuple

from benchmarks.fleet.rounds import Figures, format_number


class Table(NamedTuple):
    title: str
    rounds: dict[str, list[Figures]]
    """The figures of each library in each round."""
    targets: Figures
    """The highest acceptable median in each row that has a target."""


def print_table(table: Table) -> bool:
    """Print a table, and return whether every library meets all targets."""
    columns = list(table.rounds.values())
    lines = [[table.title, *table.rounds, "Target"], ["---", *["---:"] * len(columns), "---"]]
    is_met = True
    for row in columns[0][0]:
        medians = [statistics.median(figures[row] for figures in rounds) for rounds in columns]
        verdict = ""
        if (limit := table.targets.get(row)) is not None:
            is_met &= max(medians) <= limit
            verdict = f"≤ {limit:g}: {'met' if max(medians) <= limit else '**missed**'}"
        lines.append([row, *map(format_number, medians), verdict])
    print("", *(f"| {' | '.join(cells)} |" for cells in lines), sep="\n", flush=True)
    return is_met
