"""Command output: tables for terminals and JSON for programs.

Instances have the same JSON format as in the HTTP API. ``rich`` is slow to import, so it is only
loaded when needed for terminal output.
"""

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import batched, chain
from typing import Final

import click
import msgspec
lazy from rich.filesize import decimal
lazy from rich.text import Text

from waypost._base.net.host_port import join_host_port
from waypost._base.os.terminal import visible, visible_json
from waypost._base.protocol.durations import format_time_left
from waypost._base.protocol.health_checks import CheckState, CheckStatus
from waypost._base.protocol.json_views import SILENCE_TEXTS, InstanceView, instance_view
from waypost._base.protocol.problems import NodeProblem
from waypost._cli.options import is_json_chosen
from waypost.model import AS_OF_KEY, SITE_KEY, Health, InstanceKey, Record, Role
lazy from waypost._base.protocol.native.diagnostics import FailingRoute, ServiceState
lazy from waypost._cli.tables import note_lines, painted, table_lines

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

# The maximum length of a health check's output in a table. JSON has the complete output.
OUTPUT_CHARS: Final = 160

# The columns of a table of instances, in the order of `_instance_row`.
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

_ALWAYS_SHOWN: Final = 3  # This many leading columns are shown even if they are empty.

# The number of lines in one write, which is enough to make the cost of a write negligible.
_LINES_PER_WRITE: Final = 500


def is_for_people() -> bool:
    """Return True if stdout is a terminal and ``--json`` was not passed."""
    return not is_json_chosen() and sys.stdout.isatty()


def echo(*lines: str) -> None:
    """Print lines to stdout with control characters escaped."""
    for line in lines:
        click.echo(visible(line))


def print_json(value: object) -> None:
    """Print a value as one line of JSON and flush stdout."""
    _write(visible_json(msgspec.json.encode(value).decode()))


def print_result(as_json: object, *lines: str) -> None:
    """Print lines for people, or JSON for a program."""
    if is_for_people():
        echo(*lines)
    else:
        print_json(as_json)


def print_event(words: str, event: str, **details: object) -> None:
    print_result({"event": event, **details}, words)


def print_list(
    as_json: object,
    headings: Sequence[str],
    rows: Iterable[Sequence[str | Text]],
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


def print_table(headings: Sequence[str], rows: Iterable[Sequence[str | Text]], *notes: str) -> None:
    """Print a table, followed by one line for each note.

    Values are never truncated. If the terminal is too narrow for a table, each row is printed as a
    block of heading and value pairs.
    """
    lines = chain(table_lines(headings, rows), *map(note_lines, notes))
    for batch in batched(lines, _LINES_PER_WRITE):
        _write("\n".join(batch))


def print_line(*cells: str | Text) -> None:
    """Print the non-empty cells on one line."""
    _write("  ".join(painted(cell) for cell in cells if cell))


def _write(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def problem_color(problem: NodeProblem) -> str:
    return "red" if problem.is_failure else "yellow"


def print_warning(unready_reason: str) -> None:
    """Print ``unready_reason`` as a red warning. Do nothing if it is empty."""
    if unready_reason:
        click.secho(visible(unready_reason), fg="red", bold=True)


def styled(text: str, style: str) -> Text:
    """Return a styled ``rich.text.Text`` object, with control characters escaped."""
    return Text(visible(text), style)


def reason_text(view: InstanceView) -> str:
    """Say why a registered instance is suspect, if it is, and give the reason for its health."""
    reasons = [view.why, "gets no calls, because its weight is 0" if view.weight == 0 else ""]
    if view.silence is not msgspec.UNSET and view.heard_ms is not msgspec.UNSET:
        since = time_text(view.heard_ms)
        reasons.insert(0, f"{SILENCE_TEXTS[view.silence]}, no contact since {since}")
    return "; ".join(filter(None, reasons))


def health_text(record: Record) -> Text:
    """Return an instance's health as colored text, adding "(suspect)" for a suspect instance."""
    text = status_text(record.health)
    return text.append(" (suspect)", "red") if record.suspect else text


def status_text(status: Health | CheckStatus) -> Text:
    return styled(status, _STYLES[status])


def state_text(state: ServiceState) -> Text:
    return styled(state, _STATE_STYLES[state])


def check_view(state: CheckState) -> dict[str, object]:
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
    """Describe how many watchers confirmed a drain.

    ``unseen`` of the ``watchers`` have not confirmed it. ``unreached`` names the nodes that could
    not be asked.
    """
    confirmed = f"confirmed by {watchers - unseen} of {count_text(watchers, 'watcher')}"
    if unreached:
        return f"{confirmed}, not counting those on unreachable nodes ({', '.join(unreached)})"
    return confirmed if watchers else "with no watchers to wait for"


def route_text(route: FailingRoute) -> str:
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
    name = f"other routes like {route.route}" if route.is_remainder else route.route
    return f"{name}: {counts}{place}, {when}"


def time_text(at_ms: int) -> str:
    """Format Unix milliseconds as local time, omitting the date if it is today."""
    at = time.localtime(at_ms / 1000)
    is_today = time.strftime("%F", at) == time.strftime("%F")
    return time.strftime("%T" if is_today else "%F %T", at)


def _instance_row(record: Record, roles: Mapping[InstanceKey, Role]) -> list[str | Text]:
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
    return decimal(count)
