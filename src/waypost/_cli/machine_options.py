"""The options with which ``waypost exec`` and ``waypost logs`` find a deployed program."""

import sys

import click

from waypost._deploy import connection

program_namespace_option = click.option(
    "--namespace",
    default="",
    metavar="NAME",
    help="The namespace of the application. PROGRAM can also name it, as in staging/api. "
    "[default: the default namespace]",
)
as_machine_option = click.option(connection.SERVE_OPTION, "is_machine", is_flag=True, hidden=True)


def targets_in(text: str) -> list[str]:
    """Return the targets in the value of ``--ssh``, where "" is this machine."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if not names and sys.platform != "linux":
        raise click.UsageError("The programs run on Linux. Name such machines with --ssh.")
    return list(dict.fromkeys(names)) or [""]
