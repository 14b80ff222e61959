"""The ``waypost`` entry point, which dispatches subcommands and maps errors to exit codes.

Subcommand modules are imported on demand, and they defer heavy imports (asyncio, rich, the server)
until they run. This keeps ``waypost --version`` and shell completion fast.
"""

import contextlib
import errno
import gc
import importlib
import io
import os
import sys
from pathlib import Path
from typing import Final

import click

from waypost._cli import exits
from waypost._cli.terminal import sentence, warn
from waypost._cli.unknown_variables import warn_of_misspelled_variables
from waypost._client.settings.extras import require_server, server_problem
from waypost._protocol.access.credentials import without_misplaced_secret
from waypost._protocol.exact_version import exact_version
from waypost.errors import WaypostError, did_you_mean, redacted

GROUPS: Final = {
    "Get started": {
        "up": "waypost._cli.up.command:up",
        "serve": "waypost._cli.serve.command:serve",
        "run": "waypost._cli.run.command:run",
        "proxy": "waypost._cli.proxy:proxy",
        "demo": "waypost._cli.demo:demo",
        "ui": "waypost._cli.ui:ui",
        "doctor": "waypost._cli.doctor:doctor",
    },
    "Look at services": {
        "list": "waypost._cli.lists:list_group",
        "describe": "waypost._cli.describe:describe",
        "resolve": "waypost._cli.resolve:resolve",
        "watch": "waypost._cli.watch:watch",
        "history": "waypost._cli.history:history",
    },
    "Register and steer services": {
        "register": "waypost._cli.run.register:register",
        "deregister": "waypost._cli.instance_state:deregister",
        "drain": "waypost._cli.instance_state:drain",
        "override": "waypost._cli.overrides:change_override",
        "split": "waypost._cli.split:split",
        "rollout": "waypost._cli.rollout:rollout",
        "ready": "waypost._cli.ready:ready",
        "report": "waypost._cli.report.command:report",
    },
    "Keep the configuration in files": {
        "diff": "waypost._cli.apply.command:diff",
        "apply": "waypost._cli.apply.command:apply",
        "export": "waypost._cli.apply.command:export",
    },
    "Control access": {
        "whoami": "waypost._cli.whoami:whoami",
        "allow": "waypost._cli.allow:allow",
        "rotate": "waypost._cli.allow:rotate",
        "revoke": "waypost._cli.allow:revoke",
        "trust": "waypost._cli.trust:trust",
        "secure": "waypost._cli.secure:secure",
        "ca": "waypost._cli.ca:ca",
        "audit": "waypost._cli.audit:audit",
    },
    "Run the registry": {
        "status": "waypost._cli.status:status",
        "cluster": "waypost._cli.cluster:cluster",
        "snapshot": "waypost._cli.snapshot:snapshot",
    },
    "Connect other systems": {
        "agent": "waypost._cli.agent:agent",
        "xds-bootstrap": "waypost._cli.xds_bootstrap:xds_bootstrap",
        "sync": "waypost._cli.sync:sync",
    },
}
"""The import path of each subcommand, in the groups and the order of ``--help``."""
COMMANDS: Final = {name: path for group in GROUPS.values() for name, path in group.items()}
SERVER_COMMANDS: Final = {
    "up": "Start a whole application from one file.",
    "serve": "Run a registry node.",
    "agent": "Serve the Consul API, DNS and xDS on this machine.",
    "snapshot": "Save, inspect and restore backups.",
    "sync": "Continuously copy instances between two registries.",
    "demo": "Run a failover demo with live traffic.",
}
"""The summaries of the commands that cannot be imported without the ``waypost[server]`` extra."""
_GC_YOUNG: Final = 2_000
"""The garbage collector's threshold for the youngest generation.

It is the default of Python 3.13, and speeds up imports on older versions. With a much higher value,
a proxy or another long-running command would accumulate garbage for hours.
"""
_REMEDIES: Final = {
    errno.ENOENT: "Create the directory first, or use another path.",
    errno.ENOTDIR: "Part of the path is a file. Use a path inside a directory.",
    errno.EISDIR: "Specify a file instead.",
    errno.EACCES: "Check the permissions, or use another path.",
    errno.EROFS: "Use a path on a writable file system.",
    errno.ENOSPC: "Free up disk space, or use another path.",
}


class LazyCommands(click.Group):
    """A command group that imports its subcommands on demand."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the subcommand names in the order of ``GROUPS``."""
        return list(COMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section of the help for each group."""
        width = max(map(len, COMMANDS))
        for title, names in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [
                        (name.ljust(width), command.get_short_help_str(formatter.width))
                        for name in names
                        if (command := self.get_command(ctx, name))
                    ]
                )

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the subcommand, and suggest a similar name if it does not exist."""
        name = args[0]
        if self.get_command(ctx, name) is None and not name.startswith("-"):
            raise click.UsageError(f"Unknown command {name!r}.{did_you_mean(name, COMMANDS)}", ctx)
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import and return a subcommand, or return None if the name is unknown."""
        if cmd_name not in COMMANDS:
            return None
        if cmd_name in SERVER_COMMANDS and server_problem():
            return _unavailable_command(cmd_name)
        from waypost._cli.option_rules import enforce_rules

        module, _, name = COMMANDS[cmd_name].partition(":")
        command = getattr(importlib.import_module(module), name)
        assert isinstance(command, click.Command)
        enforce_rules(command, cmd_name)
        return command


def _unavailable_command(name: str) -> click.Command:
    """Build a placeholder for a command that needs the missing ``waypost[server]`` extra.

    The placeholder accepts any arguments and fails with installation instructions.
    """
    return click.Command(
        name,
        callback=require_server,
        short_help=f"{SERVER_COMMANDS[name]} Requires waypost[server].",
        add_help_option=False,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )


def _print_version(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    # click.version_option needs the version in advance, which would slow down every command.
    if is_given and not context.resilient_parsing:
        click.echo(f"{context.info_name} {exact_version()}")
        context.exit()


@click.command(
    cls=LazyCommands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
def commands() -> None:
    """Waypost is a service registry with client-side load balancing.

    Commands connect to the registry given by --server or $WAYPOST, or to 127.0.0.1:8300 by default.
    They print tables on a terminal and JSON when the output is piped.

    \b
    Exit codes: 0 success, 1 unknown service or instance, 2 no usable instance,
    3 registry unavailable, 4 request rejected, 64 usage error.
    Run 'waypost COMMAND --help' for command-specific exit codes.
    """
    if not gc.isenabled():  # The subcommand has been imported.
        gc.freeze()
        gc.enable()
    warn_of_misspelled_variables()


def main(command: click.Command = commands, name: str = "waypost") -> int:
    """Set up the process, run the command line and return the exit code."""
    for stream, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, stream) is None:
            # The stream was closed at startup. Open /dev/null in its place, because otherwise a
            # socket could reuse the file descriptor and receive output that was meant for the
            # stream.
            setattr(sys, stream, Path(os.devnull).open(mode))  # noqa: SIM115  (stays open until exit)
    if sys.platform == "win32":
        # The default encoding of a pipe or file cannot represent most characters.
        for output in (sys.stdout, sys.stderr):
            if isinstance(output, io.TextIOWrapper):
                output.reconfigure(encoding="utf-8", errors=output.errors)
    gc.set_threshold(_GC_YOUNG)
    if command is commands:
        gc.disable()  # Importing the subcommand creates many objects, and no garbage.
    code = run(command, name)
    gc.freeze()  # A collection at interpreter shutdown would noticeably delay a short command.
    try:
        sys.stdout.flush()
    except OSError:
        # Redirect stdout to /dev/null. Otherwise, Python's own flush at shutdown would fail too and
        # change the exit code.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return code


def run(command: click.Command = commands, name: str = "waypost") -> int:
    """Run the command in ``sys.argv``, print any error as one line, and return the exit code."""
    try:
        # On Windows, click would replace a grant such as '*' with the names of files.
        code = command.main(prog_name=name, standalone_mode=False, windows_expand_args=False)
        code = code or exits.OK
        # Ignore the error if the process that was reading our output, such as `head`, has exited.
        with contextlib.suppress(BrokenPipeError):
            sys.stdout.flush()
        return code
    except click.UsageError as error:
        # Since click 8.2, running a command group without a subcommand raises NoArgsIsHelpError.
        # Print the help text that this error contains.
        if isinstance(error, getattr(click.exceptions, "NoArgsIsHelpError", ())):
            error.show()
            return exits.USAGE
        where = error.ctx.command_path if error.ctx else name
        warn(f"{_format_usage_error(error)} See '{where} --help'.")
        return exits.USAGE
    except WaypostError as error:
        warn(str(error))
        return exits.exit_code_of(error)
    except OSError as error:
        warn(_format_os_error(error))
        return exits.FILE_FAILED
    except (click.Abort, KeyboardInterrupt):
        return exits.INTERRUPTED


def _format_usage_error(error: click.UsageError) -> str:
    """Format a usage error, without a secret that was passed in place of its file."""
    problem = sentence(error.format_message())
    option = error.param if isinstance(error, click.BadParameter) else None
    if option is None or not isinstance(option.type, click.Path):
        return problem
    shown = without_misplaced_secret(redacted(problem))
    return problem if shown == problem else f"{shown} Pass the name of a file, not a secret."


def _format_os_error(error: OSError) -> str:
    """Format an OS error, with the path and a suggested fix if they are known."""
    problem = error.strerror or str(error)
    if isinstance(error.filename, str | bytes):
        path = Path(os.fsdecode(error.filename))
        problem = f"Cannot use {without_misplaced_secret(str(path))} ({problem.lower()})."
        if error.errno == errno.ENOENT and os.path.isdir(path.parent):  # noqa: PTH112  (never raises)
            return f"{problem} Check the name of the file."
    return f"{sentence(problem)} {_REMEDIES.get(error.errno or 0, '')}".rstrip()
