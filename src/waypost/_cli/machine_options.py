"""The options with which ``deploy``, ``exec`` and ``logs`` find an application and its programs."""

import sys

import click

from waypost._application.environments import refuse_ambient
from waypost._client.settings.namespace import chosen_namespace
from waypost._deploy import connection
from waypost._deploy.inventory import Selection, selection_of

program_namespace_option = click.option(
    "--namespace",
    metavar="NAME",
    help="The environment, as for 'waypost deploy', or the namespace of the application. PROGRAM "
    "can also name the namespace, as in staging/api. "
    "[default: the default namespace]",
)
as_machine_option = click.option(connection.SERVE_OPTION, "is_machine", is_flag=True, hidden=True)


def targets_in(text: str) -> list[str]:
    """Return the targets in the value of ``--ssh``, where "" is this machine."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if not names and sys.platform != "linux":
        raise click.UsageError("The programs run on Linux. Name such machines with --ssh.")
    return list(dict.fromkeys(names)) or [""]


def chosen_environment(option: str | None) -> str:
    """Return the environment, or "" for production. ``$WAYPOST_NAMESPACE`` never selects one."""
    if option == "":  # An unset shell variable must not select production.
        raise click.UsageError("--namespace is empty. Pass a name, or '/' for production.")

    namespace = chosen_namespace(option)[0] or ""
    if option is None:
        refuse_ambient(namespace, "")
    return namespace


def chosen_programs(title: str, option: str | None) -> Selection:
    """Return what PROGRAM and ``--namespace`` select. A full name leaves no doubt by itself."""
    if option is None and "/" in title:
        return selection_of(title, None)
    return selection_of(title, chosen_environment(option))
