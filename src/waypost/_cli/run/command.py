"""The arguments of the ``waypost run`` command.

Two hidden options are for the systemd units of a deployed application:

- ``--confirmation`` names the file that a deploy writes when it accepts the program's version. See
  ``waypost._apps.run.standing``.
- ``--one-off`` runs a command of ``waypost exec`` with the program's variables and upstreams.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import click

from waypost._apps.run.invocation import AlreadyPrinted, Invocation
from waypost._apps.run.process import run_program
from waypost._cli.exits import exit_code_of
from waypost._cli.options import (
    GroupedCommand,
    address_option,
    is_given,
    is_json_chosen,
    json_option,
    namespace_option,
)
from waypost._cli.run_options import HELP_GROUPS, given_flags, program_options, validated_flags
lazy from waypost._apps.run.from_file import run_from_file
lazy from waypost._apps.run.one_off import run_one_off
lazy from waypost._cli.run.events import RunPrinter


class _CommandWithProgram(GroupedCommand):
    """Splits the arguments at ``--``. Click alone would take the program for the optional NAME."""

    groups = HELP_GROUPS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        has_program = has_command or ctx.params.get("file") is not None
        is_malformed = bool(rest) or not has_program
        if is_malformed and not ctx.resilient_parsing:
            ctx.fail("Put the program after --, as in 'waypost run orders -- uvicorn orders:app'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- CMD..."]


@click.command(cls=_CommandWithProgram, context_settings={"allow_extra_args": True})
@click.argument("name", required=False)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Take the program and its options from NAME's table in this file, such as services.toml. "
    "Other options, and a program after --, override the file.",
)
@click.option("--confirmation", type=click.Path(readable=False, path_type=Path), hidden=True)
@click.option("--one-off", is_flag=True, hidden=True)
@program_options("run")
@namespace_option
@address_option
@json_option
def run(
    name: str | None,
    command: tuple[str, ...],
    file: Path | None,
    confirmation: Path | None,
    one_off: bool,
    server: str,
    namespace: str | None,
    **parameters: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost, and any other program can with
    --upstream. Without NAME, the program only calls. With --file, CMD comes from the file.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    The code is 124 if a job exceeds its timeout, and 76 if a singleton loses its lock.
    If signal N kills the program, it also ends this command.
    As PID 1, the code is then 128 + N, or 0 if this command sent N to stop the program.
    """
    flags = given_flags(parameters) if file else validated_flags(parameters, has_name=bool(name))
    _refuse_assignments(flags.get("upstream", ()))

    invocation = Invocation(
        name,
        flags,
        server,
        is_given("server"),
        namespace,
        command,
        is_json=is_json_chosen(),
        confirmation=confirmation if file else None,
    )
    try:
        if file is None:
            return run_program(invocation, _make_printer)
        if one_off:
            return run_one_off(file, invocation)
        return run_from_file(file, invocation, _make_printer)
    except AlreadyPrinted as printed:
        return exit_code_of(printed.error)


def _make_printer() -> RunPrinter:
    """Passing the class instead of this function would import it before the program starts."""
    return RunPrinter()


def _refuse_assignments(upstreams: Iterable[str]) -> None:
    if any("=" in upstream for upstream in upstreams):
        raise click.UsageError(
            "--upstream takes only the name of a variable. Set the variable before the "
            "command, as in 'URL=http://orders.waypost waypost run --upstream URL -- CMD'."
        )
