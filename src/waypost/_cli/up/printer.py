"""The output of ``waypost up``: labeled lines on stderr, and a summary on stdout."""

import shlex
import sys
from contextlib import suppress
from itertools import cycle
from typing import Final

import click

from waypost._apps.up.replicas import Replica
from waypost._cli import output
from waypost._cli.output import echo

_COLORS: Final = "cyan", "green", "yellow", "magenta", "blue"
_SEPARATOR: Final = " | "


class Printer:
    """Labels each line with the name of its replica, in the color of the replica's program."""

    def __init__(self, replicas: list[Replica]) -> None:
        self._replicas = replicas

        names = ["waypost", *(replica.name for replica in replicas)]
        width = max(map(len, names))
        services = dict.fromkeys(replica.service for replica in replicas)
        colors = dict(zip(services, cycle(_COLORS)))
        self._labels = {
            replica: click.style(replica.name.ljust(width), colors[replica.service])
            for replica in replicas
        }
        self._own_label = click.style("waypost".ljust(width), bold=True)
        self.indent = width + len(_SEPARATOR)

    def say(self, text: str) -> None:
        _print_line(self._own_label, text)

    def show(self, replica: Replica, text: str) -> None:
        _print_line(self._labels[replica], text)

    def summary(self, console: str, api: str, login: str) -> None:
        """Print the addresses of the ready application on stdout."""
        if not output.is_for_people():
            replicas = [
                {
                    "name": replica.name,
                    "service": replica.service,
                    "address": replica.address,
                    "pid": replica.pid,
                }
                for replica in self._replicas
            ]
            ready = {"replicas": replicas, "console": console, "http": api, "WAYPOST": login}
            output.print_json({"event": "ready", **ready})
            return

        echo("")
        rows = (
            [replica.name, replica.address or "-", str(replica.pid)]
            for replica in self._replicas
            if replica.is_running
        )
        output.print_table(["PROGRAM", "ADDRESS", "PID"], rows)

        export = (
            f"$env:WAYPOST = '{login}'"
            if sys.platform == "win32"
            else f"export WAYPOST={shlex.quote(login)}"
        )
        echo(
            "",
            f"Console:          {console}",
            f"HTTP API:         {api}",
            f"Second terminal:  {export}",
            "",
            "The application is ready. Press Ctrl-C to stop it.",
            "",
        )


def _print_line(label: str, text: str) -> None:
    """Print one line on stderr, in one piece. A closed terminal is not an error."""
    with suppress(OSError, ValueError):
        click.echo(f"{label}{_SEPARATOR}{text}", err=True)
