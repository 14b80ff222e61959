"""Demo output: a live traffic display on a terminal, or plain lines in a pipe."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from waypost._cli.demo.traffic import Traffic

# The period over which call rates and traffic shares are computed. If you change this value, also
# update the label "in the last second" in the display.
WINDOW_S: Final = 1.0

# The refresh interval on a terminal. Ten frames per second look smooth and cost little CPU.
_FRAME_S: Final = 0.1

# The interval between traffic summaries when the output is piped. The interval equals `WINDOW_S`,
# so each call is counted in exactly one summary.
_LINE_S: Final = 1.0

# The width of a full traffic bar in characters. At this width, the bar and its labels fit on an
# 80-column terminal.
_BAR_CELLS: Final = 40


class DemoScreen:
    """Prints the demo's output, and collects check results and measurements for the summary."""

    def __init__(self) -> None:
        self._console = Console(highlight=False, soft_wrap=True)
        self._measured: list[tuple[str, str]] = []
        self.checks = 0
        self.broken: list[str] = []  # The descriptions of the failed checks.

    def act(self, title: str) -> None:
        """Print the heading of a new step."""
        self._console.print()
        self._console.print(title, style="bold", markup=False)

    def narrate(self, text: str) -> None:
        self._console.print(f"  {text}", markup=False)

    def check(self, text: str, holds: bool, why_not: str = "") -> None:
        """Print and record the result of a check. ``why_not`` is shown only if the check failed."""
        self.checks += 1
        if holds:
            self._console.print(f"  [green]ok[/]  {text}")
            return

        self.broken.append(f"{text} ({why_not})" if why_not else text)
        self._console.print(f"  [bold red]FAILED[/]  {self.broken[-1]}")

    def check_no_failure(self, traffic: Traffic, when: str, began: float) -> None:
        """Check that calls were made since ``began`` and that none of them failed."""
        calls = traffic.since(began)
        failures = traffic.failures_since(began)
        self.check(
            f"No calls failed {when} ({len(calls)} calls)",
            bool(calls) and not failures,
            f"{len(failures)} failed, starting with {failures[-1].error}" if failures else "",
        )

    def measured(self, what: str, value: str) -> None:
        """Record a measurement for the final summary."""
        self._measured.append((what, value))

    async def show(self, traffic: Traffic, beside: Callable[[], str] = lambda: "") -> None:
        """Display live traffic statistics until the task is canceled.

        ``beside`` is a function that returns extra text to display next to the statistics.
        """
        if not self._console.is_terminal:
            while True:
                await asyncio.sleep(_LINE_S)
                self.narrate(f"Traffic: {_format_traffic(traffic)}  {beside()}".rstrip())

        with Live(console=self._console, auto_refresh=False, transient=True) as live:
            while True:
                live.update(_in_bars(traffic, beside()), refresh=True)
                await asyncio.sleep(_FRAME_S)

    def end(self, seconds: float, then: str) -> None:
        """Print the measurements and check results, followed by the text in ``then``."""
        table = Table(
            "Measurement", "Result", box=box.SIMPLE_HEAD, header_style="bold", show_edge=False
        )
        for what, value in self._measured:
            table.add_row(Text(what), Text(value))

        self._console.print()
        self._console.print(table)
        self._console.print()

        for text in self.broken:
            self._console.print(f"FAILED: {text}", style="bold red", markup=False)
        passed = self.checks - len(self.broken)
        self._console.print(f"{passed} of {self.checks} checks passed in {seconds:.0f} s.")
        self._console.print(then, markup=False)


def ms_since(began: float) -> str:
    return f"{(time.monotonic() - began) * 1000:.0f} ms"


def s_since(began: float) -> str:
    return f"{time.monotonic() - began:.1f} s"


def _format_traffic(traffic: Traffic) -> str:
    began = time.monotonic() - WINDOW_S
    shares = traffic.shares_since(began)
    words = [f"{len(traffic.since(began)) / WINDOW_S:.0f} calls/s"]
    words += [f"{name} {share:.0%}" for name, share in shares.items()]
    words.append(f"{len(traffic.failures_since(began))} failed")
    return "  ".join(words)


def _in_bars(traffic: Traffic, beside: str) -> Table:
    began = time.monotonic() - WINDOW_S
    table = Table(box=None, show_header=False, pad_edge=True)
    for name, share in traffic.shares_since(began).items():
        bar = Text("━" * round(share * _BAR_CELLS), style="green")
        table.add_row(f"  {name}", f"{share:4.0%}", bar)

    calls = traffic.since(began)
    failures = traffic.failures_since(began)
    style = "red" if failures else "dim"
    words = f"{len(calls) / WINDOW_S:.0f} calls/s, {len(failures)} failed in the last second"
    table.add_row("", "", Text(words, style=style))
    if beside:
        table.add_row("", "", Text(beside, style="dim"))
    return table
