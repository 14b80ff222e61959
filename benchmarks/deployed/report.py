"""Present the figures of a run as a Markdown table, an SVG chart and a sentence for the README."""

import datetime
import os
import platform
import re
import statistics
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
OURS = "Waypost"
UNSECURED = "unsecured"
ON_ETCD = "etcd"
"""The setup in which three nodes store their log in a three-member etcd."""
_SETUPS = {"1": "1", "3": "3", ON_ETCD: "3 on etcd"}
_TITLES = {
    "register": "Register over HTTPS",
    "consul": "Register through the Consul API",
    "renew": "Renew over HTTPS",
    "resolve": "Resolve over HTTPS",
    "native": "Register over the native protocol",
    "idle": "CPU of an idle client and its node, clients {}",
}
_COST_UNITS = {"idle": " µs/s"}
"""The units of the rows in which lower values are better. All other rows are rates."""
_TIMES = "\N{MULTIPLICATION SIGN}"
_NO_LOSS = 0.95
"""The lowest ratio that counts as no loss. It leaves room for noise between rounds."""


class Key(NamedTuple):
    row: str
    """The name of a row, which may be followed by ": " and a variant."""
    setup: str
    side: str


Figures = dict[Key, float]


class Run(NamedTuple):
    rounds: list[Figures]
    commit: str
    etcds: list[str]
    """The names of the etcd sides. Targets refer to the last one."""

    @property
    def others(self) -> list[str]:
        """The sides that have a column besides this build."""
        sides = dict.fromkeys([*self.etcds, *(key.side for key in self.rounds[0])])
        return [side for side in sides if side not in (OURS, UNSECURED, self.commit)] + [
            self.commit
        ]


class Row(NamedTuple):
    kind: str
    title: str
    setup: str
    values: dict[str, float]
    """The median of each side."""
    ratios: dict[str, float]
    """For each other side, the median of the per-round ratios of this build to that side."""
    targets: dict[str, float]
    """The limit for the ratio to each side that has one."""

    def meets(self, side: str) -> bool:
        ratio, limit = self.ratios[side], self.targets[side]
        return ratio <= limit if self.kind in _COST_UNITS else ratio >= limit

    @property
    def is_met(self) -> bool:
        return all(map(self.meets, self.targets))


def _targets(run: Run, kind: str, setup: str) -> dict[str, float]:
    if kind in _COST_UNITS:
        return {run.commit: 2 - _NO_LOSS}
    if kind == "native":
        return {run.commit: _NO_LOSS, UNSECURED: 0.75}
    # A write to the etcd engine includes a write to etcd, which this code cannot make faster.
    if kind in ("renew", "resolve") or setup == ON_ETCD:
        return {run.commit: _NO_LOSS}
    to_etcd = {run.etcds[-1]: 1.4 if setup == "1" else 2} if kind == "register" else {}
    return {run.commit: 1.6, **to_etcd}


def rows(run: Run) -> Iterator[Row]:
    for kind, title in _TITLES.items():
        for key in run.rounds[0]:
            row_kind, _, variant = key.row.partition(": ")
            if (row_kind, key.side) != (kind, OURS):
                continue
            setup = "3" if key.setup == ON_ETCD else key.setup
            keys = {each.side: each for each in run.rounds[0] if each[:2] == (key.row, setup)}
            keys |= {each.side: each for each in run.rounds[0] if each[:2] == key[:2]}
            values = {s: statistics.median(r[k] for r in run.rounds) for s, k in keys.items()}
            ratios = {
                side: statistics.median(figures[key] / figures[other] for figures in run.rounds)
                for side, other in keys.items()
            }
            targets = _targets(run, kind, key.setup)
            yield Row(kind, title.format(variant), key.setup, values, ratios, targets)


def _times(ratio: float) -> str:
    return f"{ratio:.2f} {_TIMES}" if ratio < 10 else f"{ratio:.0f} {_TIMES}"


def table(run: Run, *, with_baseline: bool = True) -> str:
    """Return the table. Its last two columns have the baseline commit and the targets."""
    lines = [
        ["Secured", "Nodes", OURS, *run.others[:-1], f"Waypost at {run.commit}", "Target"],
        ["---", "---", *["---:"] * (1 + len(run.others)), "---"],
    ]
    for row in rows(run):
        unit = _COST_UNITS.get(row.kind, "/s")
        cells = [row.title, _SETUPS[row.setup], f"{row.values[OURS]:,.0f}{unit}"]
        cells += [
            f"{row.values[side]:,.0f} ({_times(row.ratios[side])})" if side in row.values else ""
            for side in run.others
        ]
        sign, verdicts = "≤" if row.kind in _COST_UNITS else "≥", []
        for side, limit in row.targets.items():
            ratio = f"{row.ratios[side]:.2f}"
            result = f"{ratio}, met" if row.meets(side) else f"**{ratio}, missed**"
            verdicts.append(f"{sign} {limit:g} {_TIMES} {side}: {result}")
        lines.append([*cells, "; ".join(verdicts)])
    end = None if with_baseline else -2
    return "\n".join(f"| {' | '.join(cells[:end])} |" for cells in lines)


_COLORS = ("#0072b2", "#999999", "#555555", "#e69f00", "#cc79a7")
"""One color for each side. Color-blind readers can distinguish them."""


def chart(run: Run) -> str:
    """Draw one bar for each side of each HTTPS row, on a common scale."""
    sides = [OURS, *run.others[:-1]]
    shown = [row for row in rows(run) if run.etcds[0] in row.values and row.setup != ON_ETCD]
    top = max(value for row in shown for side, value in row.values.items() if side in sides)
    left, widest, bar = 270, 400, 15
    title = "Requests per second with TLS and 100 connections (more is better)"
    parts, y = [f'<text x="12" y="22" font-weight="bold">{title}</text>'], 38
    for row in shown:
        nodes = "1 node" if row.setup == "1" else "3 nodes"
        parts.append(f'<text x="12" y="{y + 11}">{row.title}, {nodes}</text>')
        for number, side in enumerate(sides):
            if side not in row.values:
                continue
            value, color = row.values[side], _COLORS[number % len(_COLORS)]
            width = value / top * widest
            parts += (
                f'<rect x="{left}" y="{y}" width="{width:.1f}" height="{bar - 2}" fill="{color}"/>',
                f'<text x="{left + width + 6:.0f}" y="{y + 11}">{value:,.0f} {side}</text>',
            )
            y += bar
        y += 12
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="800" height="{y}" viewBox="0 0 800 {y}" '
        'font-family="sans-serif" font-size="12">'
    )
    background = '<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, f"<title>{title}</title>", background, *parts, "</svg>\n"])


def summary(run: Run) -> str:
    """Describe the results of three nodes, compared with the last etcd."""
    etcd = run.etcds[-1]
    found = {row.kind: row for row in rows(run) if row.setup == "3"}
    chosen = [found[kind] for kind in ("register", "renew", "resolve")]
    rates = [f"{round(row.values[OURS], -2):,.0f}" for row in chosen]
    ratios = [f"{row.ratios[etcd]:.1f}" for row in chosen]
    return (
        f"With HTTPS and a token on every request, three nodes that share {os.cpu_count()} cores "
        f"handle {rates[0]} registrations, {rates[1]} renewals or {rates[2]} lookups per second. "
        f"These rates are {ratios[0]}, {ratios[1]} and {ratios[2]} times those of the HTTPS "
        f"gateway of {etcd} in the same run."
    )


def write(run: Run, seconds: int, root: Path = ROOT) -> None:
    """Write the chart, and replace the marked parts of RESULTS.md and the README."""
    describe = ["git", "-C", str(ROOT), "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    conditions = (
        f"Measured on {datetime.datetime.now(datetime.UTC):%Y-%m-%d} at commit "
        f"{commit or 'unknown'}, with {os.cpu_count()} cores and "
        f"Python {platform.python_version()}, in {len(run.rounds)} rounds of {seconds} s per load."
    )
    image = "![A bar chart of the HTTPS rows of the table](deployed.svg)"
    (root / "benchmarks/deployed.svg").write_text(chart(run))
    peers = table(run, with_baseline=False)
    _replace(root / "benchmarks/RESULTS.md", f"{peers}\n\n{image}\n\n{conditions}")
    _replace(root / "README.md", textwrap.fill(summary(run), 116))


def _replace(page: Path, text: str) -> None:
    marked = re.compile(
        r"(<!-- Written by .*? deployed --write\. -->\n).*?(<!-- End\. -->)", re.DOTALL
    )
    content, count = marked.subn(
        lambda match: f"{match[1]}\n{text}\n\n{match[2]}", page.read_text()
    )
    if count != 1:
        raise RuntimeError(f"{page} must have exactly one marked part. Restore its markers.")
    page.write_text(content)
