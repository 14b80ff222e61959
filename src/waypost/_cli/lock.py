"""The arguments of the ``waypost lock`` command."""

from collections.abc import Sequence
from typing import Final

import click

from waypost._apps.run.locked import run_locked
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._cli.options import duration, namespace_option, server_option

_USAGE: Final = "Put the command after --, as in 'waypost lock shop/report -- ./report'."


class _LockCommand(click.Command):
    """Parses only the arguments before ``--``, and passes the rest unchanged as ``command``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        try:
            rest = super().parse_args(ctx, args[:end])
        except click.NoSuchOption:
            if "--" not in args:  # The option is probably the command's.
                ctx.fail(_USAGE)
            raise
        command = ctx.params["command"] = args[end + 1 :]

        has_command = bool(command) and command[0] != ""
        if (rest or not has_command) and not ctx.resilient_parsing:
            ctx.fail(_USAGE)
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- COMMAND..."]


@click.command(cls=_LockCommand, context_settings={"allow_extra_args": True})
@click.argument("name")
@click.option(
    "--wait",
    type=duration,
    metavar="DURATION",
    help="Give up if the lock is not free within this time. 0 tries once. [default: no limit]",
)
@click.option(
    "--ttl",
    type=duration,
    default=LOCK_TTL_S,
    metavar="DURATION",
    help="The time after which the lock of a dead holder is free, from 5s to 60s. It does not "
    f"limit how long COMMAND runs. [default: {LOCK_TTL_S:g}s]",
)
@namespace_option
@server_option
def lock(
    name: str,
    command: Sequence[str],
    wait: float | None,
    ttl: float,
    server: str,
    namespace: str | None,
) -> int:
    """Wait for the lock NAME, and hold it while COMMAND runs.

    COMMAND gets the fencing token in $WAYPOST_LOCK_TOKEN. If the lock is lost, COMMAND gets
    SIGTERM. After a sixth of --ttl, it is killed with all of its child processes, so it has ended
    before the next holder can start.

    \b
    Exit codes: that of COMMAND, or 126 or 127 if it cannot be run.
    The code is 75 if the lock is still busy after --wait, and 76 if it is lost.
    If signal N kills COMMAND, it also ends this command.
    """
    return run_locked(command, name, ttl_s=ttl, wait_s=wait, server=server, namespace=namespace)
