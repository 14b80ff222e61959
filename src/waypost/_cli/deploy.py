"""The ``waypost deploy`` command. It prints text even in a pipe, because pipelines log it."""

import getpass
import os
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from waypost._apps.deploy import requests
from waypost._apps.deploy.planning.coordinator import Deploy
from waypost._apps.deploy.planning.options import DeployOptions, intent_of
from waypost._apps.deploy.planning.preparation import prepare_deploy
from waypost._apps.deploy.shipping.receiver import Receiver
from waypost._apps.deploy.shipping.shipment import BuildFailed, Shipment, read_project
from waypost._base.os.terminal import visible, warn
from waypost._base.protocol.native.applications import short_name
from waypost._cli import exits, output
from waypost._cli.machine_options import as_machine_option, chosen_environment
from waypost._cli.options import duration, is_json_chosen, json_option

# The target for which `requests.connect` starts a local process instead of ssh.
_THIS_MACHINE: Final = ""

_COLORS: Final = {
    "accepted": "green",
    "done": "green",
    "failed": "red",
    "not healthy": "red",
    "rejected": "red",
}


class _Printer:
    """A ``Reporter`` for the terminal. A closed pipe must not interrupt a deploy."""

    def result(self, program: str, version: str, result: str, why: str = "") -> None:
        with suppress(OSError):
            if is_json_chosen():
                output.print_json(
                    {"program": program, "version": version, "result": result, "why": why}
                )
                return

            subject = visible(f"{program} {version}".strip())
            line = f"{subject}: {click.style(result, _COLORS.get(result))}"
            click.echo(f"{line}. {visible(why)}" if why else line)

    def progress(self, text: str) -> None:
        with suppress(OSError):
            click.secho(f"  {visible(text)}", dim=True, err=True)

    def note(self, text: str) -> None:
        with suppress(OSError):
            for line in text.splitlines():
                click.echo(visible(line), err=is_json_chosen())

    def warning(self, text: str) -> None:
        warn(text)


@click.command()
@click.argument("folder", required=False)
@click.option(
    "--from",
    "project_folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="PROJECT",
    help="Copy this project to the machines, run its 'build' there, and deploy the result.",
)
@click.option(
    "--env-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --from, replace the application's variables with those in this file or pipe. "
    "[default: the machines keep theirs]",
)
@click.option(
    "--rollback",
    is_flag=True,
    help="With --from, return to the previous release, skipping those whose deploy failed. After a "
    "failed or interrupted deploy, return to the last good one. Fails if nothing would change.",
)
@click.option(
    "--to",
    metavar="RELEASE",
    help="With --rollback, return to this release, whatever has happened since. 'waypost ps' lists "
    "the names.",
)
@click.option(
    "--ssh",
    "targets",
    default="",
    metavar="MACHINE[,MACHINE]",
    help="Deploy on these machines, which ssh reaches as root or as a user with sudo. The first "
    "must have a node. "
    "[default: only this machine]",
)
@click.option(
    "--namespace",
    metavar="NAME",
    help="Deploy a separate environment, such as staging, with its own names, users, data and "
    "variables. In FOLDER, it reads .env.NAME, and never .env. '/' selects production. "
    "[default: production]",
)
@click.option("--dry-run", is_flag=True, help="Make all checks, and show what would change.")
@click.option(
    "--now",
    is_flag=True,
    help="Skip all canaries, even for a release that was rejected. The checks and the order stay.",
)
@click.option(
    "--restart",
    multiple=True,
    metavar="NAME",
    help="Replace the processes of a service or a worker without a canary, or run a one-time job "
    "again, in the current release. Can be repeated.",
)
@click.option(
    "--remove",
    is_flag=True,
    help="End the whole application, but keep its data.",
)
@click.option(
    "--leave-data",
    multiple=True,
    metavar="NAME",
    help="Let a program with data or a volume move to other machines, end, drop a volume, or start "
    "although its data is gone. No data is copied or deleted. Can be repeated.",
)
@click.option(
    "--without",
    multiple=True,
    metavar="MACHINE",
    help="Stop the programs of a machine that --ssh omits, or roll back without a lost one. "
    "Can be repeated.",
)
@click.option(
    "--anyway",
    is_flag=True,
    help="Skip two checks. A service is removed even if another application calls it. A folder "
    "that was deployed before runs even if its files have changed, but the folder's jobs do not "
    "run again.",
)
@click.option(
    "--same-application",
    is_flag=True,
    help="Confirm that this is the deployed application with its source, although PROJECT has "
    "another Git origin or folder, or FOLDER is not beside the earlier releases.",
)
@click.option(
    "--timeout",
    type=duration,
    default="2m",
    show_default=True,
    metavar="DURATION",
    help="How long a new replica of a service may be unhealthy.",
)
@as_machine_option
@json_option
def deploy(
    folder: str | None,
    project_folder: Path | None,
    env_file: Path | None,
    rollback: bool,
    to: str | None,
    targets: str,
    namespace: str | None,
    dry_run: bool,
    now: bool,
    restart: tuple[str, ...],
    remove: bool,
    leave_data: tuple[str, ...],
    without: tuple[str, ...],
    anyway: bool,
    same_application: bool,
    timeout: float,
    is_machine: bool,
) -> int:
    """Run the programs of services.toml under systemd, in place of the earlier release.

    \b
      waypost deploy --ssh m1,m2 --from . --env-file production.env
      waypost deploy --ssh m1,m2 --from .
      waypost deploy --ssh m1,m2 --from . --rollback

    Each program's old version runs until the new one is accepted, and a faulty one is removed.
    After an interruption, run the command again. See docs/how-to/deploy.md.

    Without --from, FOLDER is a release that you have put on every machine. It is the current
    folder by default, and must be the current release for --restart and --remove.

    \b
    Exit codes: 0 deployed, 5 rejected, failed, not healthy or not enforced, 130 Ctrl-C.
    Before any change: 3 a machine is unreachable, 4 refused, 64 invalid file.
    """
    # A deploy starts this command again on each machine, with a hidden option. That process only
    # carries out the requests that arrive on its standard input.
    if is_machine:
        requests.serve_standard_streams()
        return exits.OK

    names = [name.strip() for name in targets.split(",") if name.strip()]
    if not names and sys.platform != "linux":
        raise click.UsageError("The programs run on Linux. Name such machines with --ssh.")
    if names and project_folder is None and not (folder or "").startswith("/"):
        raise click.UsageError(
            "Name your project, as in '--from .', or give the absolute path of a FOLDER that is "
            "already on the machines."
        )
    if to == "":  # An unset shell variable must not select the previous release.
        raise click.UsageError("--to is empty. Pass a name that 'waypost ps' lists.")

    path = folder if folder and names else str(Path(folder or project_folder or ".").absolute())
    options = DeployOptions(
        intent=intent_of(rollback=rollback, restart=restart, remove=remove),
        timeout_s=timeout,
        holder=f"{path} by {_user_name()} on {socket.gethostname()}",
        ssh_targets=names,
        environment=chosen_environment(namespace),
        is_dry=dry_run,
        leaves_data=leave_data,
        without=[short_name(name) for name in without],
        anyway=anyway,
        skips_canaries=now,
        restarted=restart,
        to=to or "",
        is_same_application=same_application,
    )
    if project_folder is not None:
        return _ship_and_deploy(Path(path), env_file, options)

    with ExitStack() as stack:
        planned = Deploy(prepare_deploy(_connect(stack, options), path, _Printer(), options))
        return _perform(planned, planned.run, options)


def _ship_and_deploy(folder: Path, env_file: Path | None, options: DeployOptions) -> int:
    printer = _Printer()
    project = read_project(folder, env_file, options.environment)

    with ExitStack() as stack:
        machines = _connect(stack, options)
        try:
            with Shipment(machines, project, printer, options) as shipment:
                planned = shipment.prepare()
                return _perform(planned, partial(shipment.run, planned), options)
        except BuildFailed as error:
            printer.result("build", "", "failed", error.message)
            return exits.NOT_AS_WANTED


def _connect(stack: ExitStack, options: DeployOptions) -> list[Receiver]:
    targets = options.ssh_targets or [_THIS_MACHINE]
    return [stack.enter_context(requests.connect(target)) for target in targets]


def _perform(planned: Deploy, run: Callable[[], bool], options: DeployOptions) -> int:
    if options.is_dry:
        planned.describe()
        return exits.OK

    if options.intent == "removal" and sys.stdin.isatty():
        planned.describe()
        click.confirm("Remove the application?", abort=True, err=True)

    try:
        if not run():
            return exits.NOT_AS_WANTED
    except KeyboardInterrupt:
        warn("The machines remove the versions that are not accepted. Run the command again.")
        raise

    with suppress(OSError):
        click.echo("Done.", err=True)
    return exits.OK


def _user_name() -> str:
    with suppress(KeyError, OSError):  # A container's user may have no name.
        return os.environ.get("SUDO_USER") or getpass.getuser()
    return "an unknown user"
