"""Run ``waypost report``.

The command ends only with its input, because a gateway that writes to a closed pipe is killed. It
keeps reading during every problem, and never waits for the registry or for its own stderr.
"""

import asyncio
import logging
import os
import sys
import time
from typing import Final

import click

import waypost
from waypost._apps.gateway_log.access_log import AGE_S_MAX, LogCounts
from waypost._apps.gateway_log.line_reader import LineReader
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.signals import STOP, on_signals
from waypost._base.os.stderr_log import OneLine, Unhindered, write_now
from waypost._base.protocol.reports.attempts import ReportReceipt
from waypost._base.protocol.reports.traffic import CONSUMER_CHARS_MAX, REPORT_S
from waypost._cli import output
from waypost._cli.client_commands import run
from waypost._cli.options import json_option, namespace_option, server_option
from waypost._client.core import ClientCore
from waypost._client.registry import core_of
from waypost.errors import Denied, WaypostError, redacted, with_cause

# How long the command sleeps when no line is waiting. The lines of that time form one batch.
POLL_S: Final = 0.05

# How long a report waits for a node, which is enough for a failover. A later one would mislead.
SEND_S: Final = 5.0

# How long to read on after a signal. Traefik takes up to 10 s to finish its requests.
LINGER_S: Final = 15.0

# The interval between two warnings about the same problem, which keeps the log short.
WARN_S: Final = 60.0


@click.command()
@namespace_option
@server_option
@json_option
def report(namespace: str | None, server: str) -> int | None:
    """Read the JSON access log of Traefik or nginx from standard input, and report its traffic.

    Rollouts and the console then include the gateway's requests. The token must be allowed to
    resolve the services. For example:

    \b
    tail -F access.log | waypost report

    The command never makes the writer wait, and runs until its input ends. It ignores lines that
    are older than 30 seconds, and discards the reports that it cannot send. After SIGTERM, it reads
    for up to 15 more seconds, so that the gateway can finish its requests.

    \b
    Exit codes: 0 success, 3 or 4 the last report could not be sent.
    """
    handler = Unhindered()
    handler.setFormatter(OneLine("waypost: %(message)s"))
    logging.getLogger("waypost").addHandler(handler)
    return run(
        _Reporter(LineReader(sys.stdin.fileno())).run(server, namespace),
        "report the traffic",
        server,
    )


class _Reporter:
    def __init__(self, reader: LineReader) -> None:
        self._reader = reader
        self._counts = LogCounts(time.time())
        self._consumer = os.environ.get("WAYPOST_SERVICE", "")[:CONSUMER_CHARS_MAX] or "gateway"
        self._warnings = LogLimit(1, WARN_S)
        # The numbers of lines at the time of the latest warning about each kind.
        self._explained = dict(self._counts.lines)
        self._interval_s = REPORT_S

        # The monotonic time at which to stop reading. It is infinite until a signal arrives.
        self._stops_s = float("inf")

        self._unsent = 0
        self._error: WaypostError | None = None  # Why the latest report was not sent.
        self._has_warned_of_error = False

    async def run(self, server: str, namespace: str | None) -> None:
        with on_signals(STOP, self._stop):
            reading = asyncio.create_task(self._read())
            try:
                async with waypost.connect(server, namespace=namespace, cache_dir=None) as registry:
                    is_last = False
                    while not is_last:
                        await asyncio.wait([reading], timeout=self._interval_s)
                        is_last = reading.done()
                        await self._send_all(core_of(registry))
            except WaypostError as error:
                self._error = error
                self._warn("start", f"{error.message} Nothing is reported until a restart.")
                # Read the input to its end, so that the number of unsent lines is final.
                await reading
                self._unsent = self._counts.lines["counted"]
            await reading  # The task has ended. This raises its exception, if it has one.

        self._print_summary()
        if self._error is not None:
            raise self._error

    def _stop(self, _number: int) -> None:
        is_second_signal = self._stops_s < float("inf")
        is_urgent = is_second_signal or sys.stdin.isatty()
        self._stops_s = time.monotonic() + (0 if is_urgent else LINGER_S)

    async def _read(self) -> None:
        while time.monotonic() < self._stops_s:
            # Read the flag first, or lines that arrive just before the end could be missed.
            has_ended = self._reader.has_ended
            lines, dropped = self._reader.take()
            self._counts.note_dropped(dropped)
            self._counts.add(lines, time.time())
            if not lines:
                if has_ended:
                    return
                self._explain_lines()
            await asyncio.sleep(0 if lines else POLL_S)

    def _explain_lines(self) -> None:
        lines = self._counts.lines
        advice_by_kind = {
            "bad": f"{self._counts.why_bad} Use a format from docs/how-to/gateways.md.",
            "old": f"Their time is over {AGE_S_MAX} s from now. Check the clocks if they are new.",
            "dropped": "They are too long or too many. Log fewer fields, or split the log.",
        }

        for kind, advice in advice_by_kind.items():
            count = lines[kind] - self._explained[kind]
            if count and self._warn(kind, f"Ignored {output.count_text(count, 'line')}. {advice}"):
                self._explained[kind] = lines[kind]

    async def _send_all(self, core: ClientCore) -> None:
        self._explain_lines()
        reports = self._counts.take_reports(self._consumer, time.time())
        if not reports:
            return

        # Remove each report from the list once the node has it, so that the unsent ones remain.
        self._error = None
        while reports:
            try:
                self._apply_receipt(await core.report_attempts(reports[-1], SEND_S))
            except Denied as error:
                # The node has recorded the report's other services, so the report counts as sent.
                self._error = error
            except WaypostError as error:
                self._error = error
                break
            reports.pop()

        for unsent in reports:
            self._unsent += sum(attempt.count for attempt in unsent.attempts)
        self._explain_error()

    def _explain_error(self) -> None:
        if (error := self._error) is not None:
            is_partial = isinstance(error, Denied)
            problem = "Cannot report some of the services" if is_partial else "Cannot report"
            if self._warn(error.code, with_cause(problem, error.message)):
                self._has_warned_of_error = True
        elif self._has_warned_of_error:
            self._has_warned_of_error = False
            write_now("waypost: The registry accepts the reports again.")

    def _apply_receipt(self, receipt: ReportReceipt) -> None:
        self._interval_s = receipt.interval_ms / 1000
        for service, addresses in receipt.unknown.items():
            self._warn(
                "unknown",
                f"The attempts on {addresses[0]} count for no instance of {service!r}. Unless the "
                "instance was just replaced or is at another site, make the gateway use the "
                "registered host and port.",
            )

    def _warn(self, problem: str, message: str) -> bool:
        """Print a warning unless it is too soon or would block. Return False if it is too soon."""
        if not self._warnings.admit(problem, time.monotonic()):
            return False
        write_now(f"waypost: {redacted(message)}")
        return True

    def _print_summary(self) -> None:
        lines = self._counts.lines
        kinds = ", ".join(f"{count} {kind}" for kind, count in lines.items())
        words = f"Lines: {kinds}. Attempts that could not be sent: {self._unsent}."
        output.print_event(words, "ended", lines=lines, unsent=self._unsent)
