"""The arguments of the ``waypost up`` command, and the registry and console that it adds."""

import asyncio
import gc
import importlib
import logging
import os
import sys
import threading
from pathlib import Path
from typing import Final

import click

from waypost._apps.file.files import DEFAULT_FILE, read_configuration
from waypost._apps.up import plan
from waypost._apps.up.application import Application
from waypost._apps.up.foreground import Foreground
from waypost._apps.up.plan import DEVELOPER
from waypost._apps.up.replicas import Replica
from waypost._apps.up.standby import fork_standby
from waypost._apps.up.workspace import Workspace
from waypost._cli import exits, output
from waypost._cli.main import main
from waypost._cli.options import json_option
from waypost._cli.secret_output import make_private
from waypost._cli.up import shared_modules  # noqa: F401  # pyright: ignore[reportUnusedImport]
from waypost._cli.up.printer import Printer
from waypost.errors import Invalid
lazy from waypost._cli.up.registry import LocalRegistry

FAILED: Final = 1  # The exit code if a program has failed or was never ready.
_CONSOLE_POLL_S: Final = 0.2  # The longest time that the console takes to notice the stop.


class _UpCommand(click.Command):
    """Splits the arguments at ``--``. Click alone would take the command for further names."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        lacks_command = "--" in args and not has_command
        if lacks_command and not ctx.resilient_parsing:
            ctx.fail("Put a command after --, as in 'waypost up -- pytest'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- CMD...]"]


@click.command(cls=_UpCommand)
@click.argument("names", nargs=-1, metavar="[FILE] [NAME]...")
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="Leave a program out, and print the command that runs it in a second terminal. Its "
    "callers wait for it. Can be repeated.",
)
@click.option(
    "--allow-outside",
    is_flag=True,
    help="Let a variable replace an upstream's default under .waypost with another address.",
)
@json_option
def up(
    names: tuple[str, ...], without: tuple[str, ...], allow_outside: bool, command: tuple[str, ...]
) -> int:
    """Start a secured registry and the programs in FILE, until you press Ctrl-C.

    FILE ends with .toml, and is services.toml by default. With NAME, only that program and its
    dependencies start. A program starts after the services that it calls, and after the jobs in
    its 'after'. CMD runs when the application is ready, and then everything stops.

    The command is for development and CI on one machine, so it builds nothing and restarts
    nothing. See docs/how-to/up.md.

    \b
    Exit codes: 0 stopped, 1 a program has failed or was never ready, 64 invalid file.
    Once CMD has started, the exit code is that of CMD.
    """
    file = Path(DEFAULT_FILE)
    if names and names[0].endswith(".toml"):
        file = Path(names[0])
        names = names[1:]
    if not file.is_file():
        raise Invalid(f"{file} does not exist. Name a file, or write one as in docs/how-to/up.md.")

    plan.prepare_environment(file)
    configuration = read_configuration(file, "", os.environ, "up")
    selection = plan.select(file, configuration, names, without)

    # Refuse upstreams that lead outside Waypost. CMD gets the variables of all programs, so with
    # CMD, the programs that do not start are checked too.
    guarded = configuration.programs if command else selection.started | selection.left_out
    if not allow_outside:
        for program in guarded.values():
            plan.refuse_outside(program)

    programs = plan.check(configuration, selection)
    foreground = Foreground(command, configuration.programs.values()) if command else None

    if foreground is None:  # The summary has the console's link, which logs its reader in.
        make_private(sys.stdout)

    with Workspace() as workspace:
        replicas = [
            Replica(service, program, number + 1, workspace)
            for service, program in programs.items()
            for number in range(program.replicas)
        ]

        # Fork first, so that no replica inherits the registry's modules, thread and keys, or the
        # log format.
        for replica in replicas:
            replica.standby = fork_standby(replica.name, main)
        if foreground is not None:
            foreground.standby = fork_standby(command[0], main, keeps_terminal=True)

        # Hide the node's warnings, which would report each service as down until it has started.
        logging.basicConfig(level=logging.ERROR, format="registry | %(message)s")
        gc.disable()  # Importing the node creates many objects and no garbage.
        if foreground is None and output.is_for_people():
            # The summary needs it. While the programs start, one of them may upgrade Waypost.
            importlib.import_module("waypost._cli.tables")
        with LocalRegistry(workspace.folder) as registry:
            gc.freeze()
            gc.enable()
            printer = Printer(replicas)
            application = Application(
                file.absolute(), selection, replicas, workspace, registry, printer
            )
            expected = [*programs, *selection.left_out]
            if command:
                expected.append(DEVELOPER)
            asyncio.run(registry.configure(configuration, expected))

            with application:
                if not application.start(awaits_all_jobs=foreground is not None):
                    return FAILED
                if foreground is not None:
                    return application.run_command(foreground)
                return _serve(application, registry, printer)


def _serve(application: Application, registry: LocalRegistry, printer: Printer) -> int:
    """Open the console, print the addresses, and return the exit code once it is time to stop."""
    with registry.open_console() as console:
        threading.Thread(target=console.serve_forever, args=[_CONSOLE_POLL_S], daemon=True).start()
        api = f"http://{registry.server.http_address}"
        printer.summary(console.link, api, registry.login_of(DEVELOPER))
        application.wait()
        console.shutdown()
    return FAILED if application.has_crashed else exits.OK
