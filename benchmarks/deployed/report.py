"""Present the figures of a run as a Markdown table and an SVG chart."""

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from benchmarks.rounds import format_median, markdown

BASELINE = "be2815c5"
"""The commit that the targets for a speedup refer to. Against others, the target is no loss."""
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
_COST_UNITS = {"idle": "µs/s"}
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
    """The other build, or an empty string if there is none."""
    etcds: list[str]
    """The names of the etcd sides. Targets refer to the last one."""

    @property
    def peers(self) -> list[str]:
        """The sides that are not Waypost."""
        sides = dict.fromkeys([*self.etcds, *(key.side for key in self.rounds[0])])
        return [side for side in sides if side not in (OURS, UNSECURED, self.commit)]


class Row(NamedTuple):
    kind: str
    title: str
    setup: str
    values: dict[str, list[float]]
    """The figure of each side in each round."""
    ratios: dict[str, list[float]]
    """The ratio of this build to each side in each round."""
    targets: dict[str, float]
    """The limit for the ratio to each side that has one."""

    def meets(self, side: str) -> bool:
        ratio, limit = statistics.median(self.ratios[side]), self.targets[side]
        return ratio <= limit if self.kind in _COST_UNITS else ratio >= limit

    @property
    def is_met(self) -> bool:
        return all(map(self.meets, self.targets))


def is_baseline(commit: str) -> bool:
    return commit.startswith(BASELINE[:7])


def _targets(run: Run, kind: str, setup: str) -> dict[str, float]:
    if kind in _COST_UNITS:
        return {run.commit: 2 - _NO_LOSS}
    if kind == "native":
        return {run.commit: _NO_LOSS, UNSECURED: 0.75}
    # A write to the etcd engine includes a write to etcd, which this code cannot make faster.
    if kind in ("renew", "resolve") or setup == ON_ETCD:
        return {run.commit: _NO_LOSS}
    to_etcd = {run.etcds[-1]: 1.4 if setup == "1" else 2} if kind == "register" else {}
    return {run.commit: 1.6 if is_baseline(run.commit) else _NO_LOSS, **to_etcd}


def rows(run: Run) -> Iterator[Row]:
    for kind, title in _TITLES.items():
        for key in run.rounds[0]:
            row_kind, _, variant = key.row.partition(": ")
            if (row_kind, key.side) != (kind, OURS):
                continue
            setup = "3" if key.setup == ON_ETCD else key.setup
            keys = {each.side: each for each in run.rounds[0] if each[:2] == (key.row, setup)}
            keys |= {each.side: each for each in run.rounds[0] if each[:2] == key[:2]}
            values = {s: [r[k] for r in run.rounds] for s, k in keys.items()}
            ratios = {
                side: [figures[key] / figures[other] for figures in run.rounds]
                for side, other in keys.items()
            }
            targets = {s: limit for s, limit in _targets(run, kind, key.setup).items() if s in keys}
            yield Row(kind, title.format(variant), key.setup, values, ratios, targets)


def table(run: Run) -> str:
    others = {side: side for side in run.peers}
    if run.commit:
        others[run.commit] = f"Waypost at {run.commit}"
    lines = [
        ["Secured", "Nodes", OURS, *others.values(), "Target"],
        ["---", "---", *["---:"] * (1 + len(others)), "---"],
    ]
    for row in rows(run):
        title = f"{row.title}, {_COST_UNITS.get(row.kind, 'per second')}"
        cells = [title, _SETUPS[row.setup], format_median(row.values[OURS])]
        for side in others:
            if side in row.values:
                ratio = format_median(row.ratios[side], "{:.2f}".format)
                cells.append(f"{format_median(row.values[side])}<br>ratio {ratio}")
            else:
                cells.append("")
        sign, verdicts = "≤" if row.kind in _COST_UNITS else "≥", []
        for side, limit in row.targets.items():
            ratio = f"{statistics.median(row.ratios[side]):.2f}"
            result = f"{ratio}, met" if row.meets(side) else f"**{ratio}, missed**"
            verdicts.append(f"{sign} {limit:g} {_TIMES} {side}: {result}")
        lines.append([*cells, "; ".join(verdicts)])
    return markdown(lines)


_COLORS = ("#0072b2", "#999999", "#555555", "#e69f00", "#cc79a7")
"""One color for each side. Color-blind readers can distinguish them."""


def chart(run: Run) -> str:
    """Draw one bar for each side of each HTTPS row, on a common scale."""
    sides = [OURS, *run.peers]
    shown = [row for row in rows(run) if run.etcds[0] in row.values and row.setup != ON_ETCD]
    top = max(statistics.median(values) for row in shown for values in row.values.values())
    left, widest, bar = 270, 300, 15
    title = "Requests per second with TLS and 100 connections: median and range (more is better)"
    parts, y = [f'<text x="12" y="22" font-weight="bold">{title}</text>'], 38
    for row in shown:
        nodes = "1 node" if row.setup == "1" else "3 nodes"
        parts.append(f'<text x="12" y="{y + 11}">{row.title}, {nodes}</text>')
        for number, side in enumerate(sides):
            if side not in row.values:
                continue
            values, color = row.values[side], _COLORS[number % len(_COLORS)]
            width = statistics.median(values) / top * widest
            label = f"{format_median(values)} {side}"
            parts += (
                f'<rect x="{left}" y="{y}" width="{width:.1f}" height="{bar - 2}" fill="{color}"/>',
                f'<text x="{left + width + 6:.0f}" y="{y + 11}">{label}</text>',
            )
            y += bar
        y += 12
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="800" height="{y}" viewBox="0 0 800 {y}" '
        'font-family="sans-serif" font-size="12">'
    )
    background = '<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, f"<title>{title}</title>", background, *parts, "</svg>\n"])
