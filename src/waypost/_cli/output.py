"""Command output: tables for terminals and JSON for programs.

Instances have the same JSON format as in the HTTP API. ``rich`` is slow to import, so it is only
loaded when needed for terminal output.
"""

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

import click
import msgspec

from waypost._cli.options import is_json_chosen
from waypost._net.host_port import join_host_port
from waypost._os.terminal import visible, visible_json
from waypost._protocol.durations import format_time_left
from waypost._protocol.health_checks import CheckState, CheckStatus
from waypost._protocol.json_views import SILENCE_TEXTS, InstanceView, instance_view
from waypost._protocol.native.diagnostics import ServiceState
from waypost._protocol.problems import NodeProblem
from waypost.model import AS_OF_KEY, SITE_KEY, Health, InstanceKey, Record, Role

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from waypost._protocol.native.diagnostics import FailingRoute

_STYLES: Final[dict[Health | CheckStatus, str]] = {
    "starting": "cyan",
    "passing": "green",
    "warning": "yellow",
    "critical": "red",
    "draining": "magenta",
}
_STATE_STYLES: Final = {
    "healthy": "green",
    "registered": "dim",
    "degraded": "yellow",
    "down": "red",
    "absent": "dim",
}
OUTPUT_CHARS: Final = 160
"""The maximum length of a health check's output in a table. JSON has the complete output."""
_COLUMNS: Final = (
    "ID",
    "ADDRESS",
    "HEALTH",
    "ROLE",
    "SITE",
    "WEIGHT",
    "ZONE",
    "VERSION",
    "TAGS",
    "META",
    "REASON",
)
"""The columns of a table of instances, in the order of ``_instance_row``."""
_ALWAYS_SHOWN: Final = 3
"""The number of leading columns that are shown even if they are empty."""
_WHOLE: Final = frozenset({"ID", "ADDRESS", "SERVICE", "INSTANCE", "NAME", "DIRECTORY", "NODE ID"})
"""The columns that are never wrapped, because users copy their values into other commands."""
_FOLDED_CHARS_MIN: Final = 10
"""The minimum width of a wrapped column. Narrower columns are hard to read."""
_WORD_CHARS_MAX: Final = 48
"""The length up to which a word is never broken. It fits "id=" and a UUID, but not a long URL."""
_GAP_CHARS: Final = 3
"""The space that ``rich`` leaves between two columns."""


def is_for_people() -> bool:
    """Return True if stdout is a terminal and ``--json`` was not passed."""
    return not is_json_chosen() and sys.stdout.isatty()


def echo(*lines: str) -> None:
    """Print lines to stdout with control characters escaped."""
    for line in lines:
        click.echo(visible(line))


def print_json(value: object) -> None:
    """Print a value as one line of JSON and flush stdout."""
    sys.stdout.write(visible_json(msgspec.json.encode(value).decode()) + "\n")
    sys.stdout.flush()


def print_result(as_json: object, *lines: str) -> None:
    """Print lines for people, or JSON for a program."""
    if is_for_people():
        echo(*lines)
    else:
        print_json(as_json)


def print_event(words: str, event: str, **details: object) -> None:
    """Print the change that a command has made."""
    print_result({"event": event, **details}, words)


def print_list(
    as_json: object,
    headings: Sequence[str],
    rows: "Iterable[Sequence[str | Text]]",
    *notes: str,
    if_empty: str,
) -> None:
    """Print a table for people, or ``as_json`` for a program. ``if_empty`` replaces an empty table.

    Pass styled rows as a lazy iterator. They are then never built for JSON, which avoids the import
    of ``rich``.
    """
    if not is_for_people():
        print_json(as_json)
    elif listed := list(rows):
        print_table(headings, listed, *notes)
    else:
        echo(if_empty)


def print_instances(
    records: Iterable[Record], note: str, roles: Mapping[InstanceKey, Role] | None = None
) -> None:
    """Print a table of instances, omitting empty columns."""
    rows = [
        _instance_row(record, roles or {})
        for record in sorted(records, key=lambda record: record.instance.id)
    ]
    columns = [
        column
        for column in range(len(_COLUMNS))
        if column < _ALWAYS_SHOWN or any(row[column] for row in rows)
    ]

    headings = [_COLUMNS[column] for column in columns]
    cells = [[row[column] for column in columns] for row in rows]
    print_table(headings, cells, note)


def print_table(
    headings: Sequence[str], rows: "Iterable[Sequence[str | Text]]", *notes: str
) -> None:
    """Print a table, followed by one line for each note.

    Values are never truncated. If the terminal is too narrow for a table, each row is printed as a
    block of heading and value pairs.
    """
    from rich import box
    from rich.console import Console
    from rich.table import Table

    console = Console()
    headings = [visible(heading) for heading in headings]
    cells = [_as_texts(row) for row in rows]
    widths = _widths(headings, cells, console.width)

    # A block has two columns itself, so only a table with more columns is replaced by blocks.
    is_too_wide = widths is None
    if is_too_wide and len(headings) > 2:
        _print_paragraphs(console, headings, cells)
    else:
        table = Table(box=box.SIMPLE_HEAD, header_style="bold", pad_edge=False, show_edge=False)
        # If the table is too wide, each column gets the width None, which lets rich choose it.
        for heading, width in zip_longest(headings, widths or ()):
            table.add_column(heading, width=width, no_wrap=heading in _WHOLE, overflow="fold")
        for row in cells:
            table.add_row(*row)
        console.print(table)

    for note in notes:
        console.print(visible(note), style="dim", markup=False, highlight=False)


def _as_texts(row: "Sequence[str | Text]") -> "list[Text]":
    return [styled(cell, "") if isinstance(cell, str) else cell for cell in row]


def _widths(
    headings: Sequence[str], rows: "Sequence[Sequence[Text]]", available: int
) -> list[int] | None:
    """Return column widths that break no word, or None if the terminal is too narrow for that."""
    from rich.cells import cell_len

    # Start each column at its minimum width. It may then grow up to its full width, at which no
    # cell wraps.
    full_widths = list[int]()
    widths = list[int]()
    for column, heading in enumerate(headings):
        texts = [heading, *(row[column].plain for row in rows)]
        full_width = max(map(cell_len, texts))
        longest_word = max(map(cell_len, " ".join(texts).split()), default=0)
        wrapped_width = max(_FOLDED_CHARS_MIN, min(longest_word, _WORD_CHARS_MAX))
        full_widths.append(full_width)
        widths.append(full_width if heading in _WHOLE else min(full_width, wrapped_width))

    spare = available - sum(widths) - _GAP_CHARS * (len(widths) - 1)
    if spare < 0:
        return None

    # Give each spare character to the narrowest column that still wraps.
    for _ in range(spare):
        wrapped = [column for column, width in enumerate(widths) if width < full_widths[column]]
        if wrapped:
            narrowest = min(wrapped, key=lambda column: widths[column])
            widths[narrowest] += 1
    return widths


def _print_paragraphs(
    console: "Console", headings: Sequence[str], rows: "Sequence[Sequence[Text]]"
) -> None:
    """Print each row as a block, with one line per non-empty cell."""
    width = max(map(len, headings))
    for row in rows:
        for heading, cell in zip(headings, row, strict=True):
            if cell:
                console.print(f"[bold]{heading:{width}}[/]  ", cell, sep="", soft_wrap=True)
        console.print()


def print_line(*cells: "str | Text") -> None:
    """Print the non-empty cells on one line."""
    from rich.console import Console

    console = Console(highlight=False, soft_wrap=True)
    shown = (visible(cell) if isinstance(cell, str) else cell for cell in cells if cell)
    console.print(*shown, sep="  ", markup=False)


def problem_color(problem: NodeProblem) -> str:
    """Return the color in which to show a problem."""
    return "red" if problem.is_failure else "yellow"


def print_warning(unready_reason: str) -> None:
    """Print ``unready_reason`` as a red warning. Do nothing if it is empty."""
    if unready_reason:
        click.secho(visible(unready_reason), fg="red", bold=True)


def styled(text: str, style: str) -> "Text":
    """Return a styled ``rich.text.Text`` object, with control characters escaped."""
    from rich.text import Text

    return Text(visible(text), style)


def reason_text(view: InstanceView) -> str:
    """Describe the silence of a registered instance, and the reason for its health."""
    if view.silence is msgspec.UNSET or view.heard_ms is msgspec.UNSET:
        return view.why
    silence = f"{SILENCE_TEXTS[view.silence]}, silent since {time_text(view.heard_ms)}"
    return f"{silence}; {view.why}" if view.why else silence


def health_text(record: Record) -> "Text":
    """Return an instance's health as colored text, adding "(suspect)" for a suspect instance."""
    text = status_text(record.health)
    return text.append(" (suspect)", "red") if record.suspect else text


def status_text(status: Health | CheckStatus) -> "Text":
    """Return an instance's health or a check's status as colored text."""
    return styled(status, _STYLES[status])


def state_text(state: ServiceState) -> "Text":
    """Return a service's state as colored text."""
    return styled(state, _STATE_STYLES[state])


def check_view(state: CheckState) -> dict[str, object]:
    """Return the JSON form of a health check's result."""
    return {
        "id": state.id,
        "node": state.node,
        "check": msgspec.structs.asdict(state.check),
        "status": state.status,
        "output": state.output,
        "since_ms": state.since_ms,
    }


def check_output(state: CheckState) -> str:
    """Return the start of a health check's last output, on one line."""
    return " ".join(state.output.split())[:OUTPUT_CHARS] or "no output yet"


def freshness_text(revision: int, age_ms: int, source: str) -> str:
    """Format the time, source and revision of a result."""
    as_of = time_text(round(time.time() * 1000) - age_ms)
    return f"as of {as_of}, from {source}, revision {revision}"


def expiry_text(left_ms: int) -> str:
    """Describe the time until a token expires. 0 means that there is no token, and -1 never."""
    if left_ms <= 0:
        return "no token" if left_ms == 0 else "never"
    return f"in {format_time_left(left_ms)}"


def count_text(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun, such as "1 service" or "2 services"."""
    if count == 1:
        return f"{count} {noun}"
    return f"{count} {plural or noun + 's'}"


def confirmation_text(watchers: int, unseen: int, unreached: tuple[str, ...]) -> str:
    """Describe how many watchers confirmed a drain, and which nodes could not be asked.

    Args:
        watchers: The number of clients that watch the service.
        unseen: The number of those that have not confirmed the drain.
        unreached: The names of the nodes that could not be asked.
    """
    confirmed = f"confirmed by {watchers - unseen} of {count_text(watchers, 'watcher')}"
    if unreached:
        return f"{confirmed}, not counting those on unreachable nodes ({', '.join(unreached)})"
    return confirmed if watchers else "with no watchers to wait for"


def route_text(route: "FailingRoute") -> str:
    """Describe a failing route, with its statuses, its instances and its time."""
    first = time_text(route.first_ms)
    last = time_text(route.last_ms)
    when = f"at {last}" if first == last else f"from {first} to {last}"

    if not route.route:
        return f"other routes: {count_text(route.failures, 'failure')}, {when}"

    counts = ", ".join(
        f"{count:,} \N{MULTIPLICATION SIGN} {status}" for status, count in route.statuses.items()
    )
    instances = ", ".join(route.instances)
    if route.has_more_instances:
        instances += " and others"

    place = f" on {instances}" if instances else ""
    if route.version:
        place += f" (version {route.version})"
    return f"{route.route}: {counts}{place}, {when}"


def time_text(at_ms: int) -> str:
    """Format Unix milliseconds as local time, omitting the date if it is today."""
    at = time.localtime(at_ms / 1000)
    is_today = time.strftime("%F", at) == time.strftime("%F")
    return time.strftime("%T" if is_today else "%F %T", at)


def _instance_row(record: Record, roles: Mapping[InstanceKey, Role]) -> "list[str | Text]":
    view = instance_view(record)
    meta = [
        f"{key}={value}" for key, value in view.meta.items() if key not in (SITE_KEY, AS_OF_KEY)
    ]
    return [
        view.id,
        join_host_port(view.host, view.port),
        health_text(record),
        roles.get((record.instance.service, view.id), ""),
        record.site,
        "" if view.weight is None else f"{view.weight:g}",
        view.zone,
        view.version,
        " ".join(view.tags),
        " ".join(meta),
        reason_text(view),
    ]


def size_text(count: int) -> str:
    """Format a byte count with a suitable unit, such as kB or MB."""
    from rich.filesize import decimal

    return decimal(count)
