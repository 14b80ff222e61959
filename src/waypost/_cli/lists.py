"""The ``waypost list`` command, which has one subcommand for each kind of list."""

from copy import copy

import click

from waypost._cli.allow import list_identities
from waypost._cli.override import override
from waypost._cli.rollout import rollout
from waypost._cli.services import checks, lanes, services
from waypost._cli.split import list_splits
from waypost._cli.trust import trust


@click.group("list", short_help="List services, rollouts, identities and more.")
def list_group() -> None:
    """List the objects of one kind.

    The short forms 'waypost services' and 'waypost checks' print the same lists.
    """


def _add(name: str, command: click.Command) -> None:
    listed = copy(command)
    listed.name, listed.hidden = name, False
    list_group.add_command(listed)


_add("services", services)
_add("lanes", lanes)
_add("checks", checks)
_add("overrides", override.commands["list"])
_add("splits", list_splits)
_add("rollouts", rollout.commands["list"])
_add("identities", list_identities)
_add("trust-rules", trust.commands["list"])
