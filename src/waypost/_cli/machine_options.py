"""The options with which ``deploy``, ``exec`` and ``logs`` find an application and its programs."""

import sys

import click

from waypost._apps.deploy import connection
from waypost._apps.deploy.operate.inventory import Selection, selection_of
from waypost._apps.file.environments import refuse_ambient
from waypost._client.settings.namespace import chosen_namespace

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

    namespace, _source = chosen_namespace(option)
    environment = namespace or ""
    if option is None:
        # Any value comes from $WAYPOST_NAMESPACE. Raise an error instead of guessing whether the
        # user means that environment or production.
        refuse_ambient(environment, file_namespace="")
    return environment


def chosen_programs(title: str, option: str | None) -> Selection:
    """Return the programs that PROGRAM (``title``) and ``--namespace`` (``option``) select."""
    if option is None and "/" in title:
        # A name such as staging/api includes its namespace, so $WAYPOST_NAMESPACE is not checked.
        return selection_of(title, namespace=None)
    return selection_of(title, chosen_environment(option))
