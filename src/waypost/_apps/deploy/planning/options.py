"""What the user has asked a deploy to do."""

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

type Intent = Literal["release", "rollback", "restart", "removal"]


def intent_of(*, rollback: bool, restart: Collection[str], remove: bool) -> Intent:
    """Return what the command's options ask for. They exclude each other."""
    if remove:
        return "removal"
    if rollback:
        return "rollback"
    return "restart" if restart else "release"


class Shipping(NamedTuple):
    """What the record says about a deploy with ``--from``, once its release is accepted."""

    origin: str
    variables: str


class DeployOptions(NamedTuple):
    # The kind of the command. A "release" of an earlier folder also goes back: see `Attempt`.
    intent: Intent
    timeout_s: float
    # The folder, user and host of this deploy, which a deploy that waits for its lock shows.
    holder: str = ""
    # `--ssh`: The machines, for the commands that a message suggests.
    ssh_targets: Sequence[str] = ()
    environment: str = ""  # `--namespace`: The environment, or "" for production.
    is_dry: bool = False  # `--dry-run`: Only show what would change.
    # `--leave-data`: The programs that may move or leave the file without their data.
    leaves_data: Collection[str] = ()
    # `--without`: The machines that may be left out although they still run programs.
    without: Collection[str] = ()
    # `--anyway`: Allow changes in a deployed folder, and the removal of a service in use.
    anyway: bool = False
    # `--now`: A new version only has to become healthy, even if it was rejected before.
    skips_canaries: bool = False
    # `--restart`: The programs whose processes are replaced even if nothing has changed.
    restarted: Collection[str] = ()
    to: str = ""  # `--to`: The name of a rollback's release, or "" for the last good one.
    # `--same-application`: Allow a folder in another place than the earlier releases.
    is_same_application: bool = False
    # `--from`: The machines are locked already, and have the release and its variables.
    shipping: Shipping | None = None
