"""The command ``waypost``: finds the subcommand, and turns every failure into one line and a code.

A subcommand's module is imported when it is asked for, and what is heavy (an event loop, tables, a
server) when it runs, so that ``waypost --version`` and completion in a shell stay instant.
"""

import contextlib
import errno
import gc
import importlib
import os
import sys
from pathlib import Path
from typing import Final

import click

from waypost import __version__
from waypost._cli import exits
from waypost._cli.terminal import warn
from waypost._client.extras import require_server, server_problem
from waypost._server.catalog import speedups
from waypost.errors import WaypostError, did_you_mean

COMMANDS: Final = {
    "serve": "waypost._cli.serve.command:serve",
    "register": "waypost._cli.register.command:register",
    "resolve": "waypost._cli.resolve:resolve",
    "services": "waypost._cli.services:services",
    "checks": "waypost._cli.services:checks",
    "watch": "waypost._cli.watch:watch",
    "history": "waypost._cli.history:history",
    "top": "waypost._cli.top:top",
    "deregister": "waypost._cli.instance_state:deregister",
    "drain": "waypost._cli.instance_state:drain",
    "undrain": "waypost._cli.instance_state:undrain",
    "status": "waypost._cli.services:status",
    "ui": "waypost._cli.ui:ui",
    "allow": "waypost._cli.allow:allow",
    "rotate": "waypost._cli.allow:rotate",
    "revoke": "waypost._cli.allow:revoke",
    "secure": "waypost._cli.allow:secure",
    "ca": "waypost._cli.ca:ca",
    "audit": "waypost._cli.audit:audit",
    "cluster": "waypost._cli.cluster:cluster",
    "snapshot": "waypost._cli.snapshot:snapshot",
    "sync": "waypost._cli.sync:sync",
    "doctor": "waypost._cli.doctor:doctor",
    "demo": "waypost._cli.demo:demo",
    "bench": "waypost._cli.bench.command:bench",
    "xds-bootstrap": "waypost._cli.xds_bootstrap:xds_bootstrap",
}
"""In the order in which a newcomer needs them."""
SERVER_COMMANDS: Final = ("serve", "snapshot", "sync", "demo", "bench")
"""The commands that need the extra ``waypost[server]``."""
_GC_YOUNG: Final = 50_000
"""So many new objects before the next collection."""
_REMEDIES: Final = {
    errno.ENOENT: "make the folder first, or name another place",
    errno.ENOTDIR: "a folder is needed there, and it is a file",
    errno.EISDIR: "a file is needed there, and it is a folder",
    errno.EACCES: "name a place where you may read and write",
    errno.EROFS: "name a place that can be written",
    errno.ENOSPC: "make room on that disk, or name another place",
}


class LazyCommands(click.Group):
    """A group that imports a subcommand when it is asked for."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Name them, in the order of ``COMMANDS``."""
        return list(COMMANDS)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that is meant, or say which is near."""
        name = args[0]
        if self.get_command(ctx, name) is None and not name.startswith("-"):
            raise click.UsageError(
                f"there is no command {name!r}{did_you_mean(name, COMMANDS)}", ctx
            )
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import one; None if there is none of that name."""
        if cmd_name not in COMMANDS:
            return None
        if cmd_name in SERVER_COMMANDS and server_problem():
            return _unavailable_command(cmd_name)
        module, _, name = COMMANDS[cmd_name].partition(":")
        command = getattr(importlib.import_module(module), name)
        assert isinstance(command, click.Command)
        return command


def _unavailable_command(name: str) -> click.Command:
    """Build a command that accepts any arguments and fails with the install instructions."""
    return click.Command(
        name,
        callback=require_server,
        short_help="Needs the extra waypost[server].",
        add_help_option=False,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )


@click.command(
    cls=LazyCommands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, message=f"%(prog)s %(version)s ({speedups.BUILD})")
def commands() -> None:
    """Waypost: providers register, consumers find them and choose one.

    Commands that ask a registry take its address from --server, then from $WAYPOST, and else ask
    127.0.0.1:8300.  They print a table on a terminal and JSON into a pipe.

    \b
    Exit codes: 0 done or found, 1 unknown name, 2 known but nothing usable,
    3 no answer, 4 refused, 64 wrong command line;
    'waypost COMMAND --help' names any others.
    """


def main(command: click.Command = commands, name: str = "waypost") -> int:
    """Run the command line of this process; returns its exit code."""
    for stream, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, stream) is None:
            # It was started without this stream: a socket would take its number, and be written to.
            setattr(sys, stream, Path(os.devnull).open(mode))  # noqa: SIM115  (for the whole run)
    # Most commands end soon after their imports, which leave no garbage: looking for it there, and
    # once more when Python ends, takes a fifth of the time.
    gc.set_threshold(_GC_YOUNG)
    code = run(command, name)
    gc.freeze()
    try:
        sys.stdout.flush()
    except OSError:
        # Python would try again at its exit, and end with a code of its own.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code


def run(command: click.Command = commands, name: str = "waypost") -> int:
    """Run the command that ``sys.argv`` names; returns its exit code."""
    try:
        code = command.main(prog_name=name, standalone_mode=False) or exits.OK
        with contextlib.suppress(BrokenPipeError):  # whoever read the output has had enough
            sys.stdout.flush()
        return code
    except click.UsageError as error:
        where = error.ctx.command_path if error.ctx else name
        message = error.format_message().removesuffix(".")
        warn(f"{message} (see '{where} --help')")
        return exits.USAGE
    except WaypostError as error:
        warn(str(error))
        return exits.exit_code_of(error)
    except OSError as error:
        warn(_why_not(error))
        return exits.FILE_FAILED
    except (click.Abort, KeyboardInterrupt):
        return exits.INTERRUPTED


def _why_not(error: OSError) -> str:
    """What the system refused, and what to do about it."""
    message = (error.strerror or str(error)).lower()
    remedy = _REMEDIES.get(error.errno or 0, "")
    where = os.fsdecode(error.filename) if isinstance(error.filename, str | bytes) else ""
    return ": ".join(filter(None, (where, message, remedy)))
