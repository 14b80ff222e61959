"""Print the medians of several rounds as a Markdown table, with a column for each library."""

import statistics
from typing import NamedTuple

from benchmarks.rounds import Figures, format_median, markdown


class Table(NamedTuple):
    title: str
    rounds: dict[str, list[Figures]]
    """The figures of each library in each round."""
    targets: Figures
    """The highest acceptable median in each row that has a target."""


def print_table(table: Table) -> bool:
    """Print a table, and return whether every library meets all targets."""
    text, is_met = format_table(table)
    print(f"\n{text}", flush=True)
    return is_met


def format_table(table: Table) -> tuple[str, bool]:
    """Return a table as Markdown, and whether every column meets all targets."""
    columns = list(table.rounds.values())
    lines = [[table.title, *table.rounds, "Target"], ["---", *["---:"] * len(columns), "---"]]
    is_met = True
    for row in columns[0][0]:
        values = [[figures[row] for figures in rounds] for rounds in columns]
        medians = list(map(statistics.median, values))
        verdict = ""
        if (limit := table.targets.get(row)) is not None:
            is_met &= max(medians) <= limit
            verdict = f"≤ {limit:g}: {'met' if max(medians) <= limit else '**missed**'}"
        lines.append([row, *map(format_median, values), verdict])
    return markdown(cells[: None if table.targets else -1] for cells in lines), is_met
