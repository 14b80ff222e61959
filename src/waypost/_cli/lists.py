"""The ``waypost list`` command, which has one subcommand for each kind of list."""

import click

from waypost._cli.allow import list_identities
from waypost._cli.overrides import list_overrides
from waypost._cli.programs import list_jobs, list_workers
from waypost._cli.rollout import list_rollouts
from waypost._cli.search import list_matches
from waypost._cli.services import checks, services
from waypost._cli.split import list_splits
from waypost._cli.trust import list_rules


@click.group("list")
def list_group() -> None:
    """List the objects of one kind, or search the registry."""


list_group.add_command(services)
list_group.add_command(list_workers)
list_group.add_command(list_jobs)
list_group.add_command(checks)
list_group.add_command(list_overrides)
list_group.add_command(list_splits)
list_group.add_command(list_rollouts)
list_group.add_command(list_identities)
list_group.add_command(list_rules)
list_group.add_command(list_matches)
