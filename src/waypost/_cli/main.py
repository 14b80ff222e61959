"""The entry point, which imports a subcommand on demand and maps errors to exit codes.

``--version``, ``--help`` and the completion of a command's name import no subcommand, which keeps
them fast.
"""

import contextlib
import errno
import gc
import io
import os
import pkgutil
import sys
from functools import cache
from pathlib import Path
from typing import Final

import click
lazy from click.shell_completion import CompletionItem

from waypost._base.extensions import Command, absolute, extensions
from waypost._base.os.terminal import sentence, warn
from waypost._base.protocol.access.credentials import without_misplaced_secret
from waypost._base.protocol.exact_version import exact_version
from waypost._base.user_files import UnusableFile
from waypost._cli import exits
from waypost._cli.unknown_variables import warn_of_misspelled_variables
from waypost._client.settings.extras import require_server, server_problem
from waypost.errors import WaypostError, did_you_mean, redacted
lazy from waypost._cli.option_rules import enforce_rules

# The commands with which a newcomer starts, by the part of Waypost. --help describes them. The
# modules are relative to this package. The summaries are kept here, so that the help and shell
# completion do not have to import those modules.
_FIRST_COMMANDS: Final = {
    "Use the registry": {
        "serve": Command("serve.command:serve", "Run a registry node.", needs_server=True),
        "run": Command("run.command:run", "Run a program that serves or calls services."),
        "demo": Command("demo:demo", "Run a failover demo with live traffic.", needs_server=True),
    },
    "Run an application": {
        "up": Command(
            "up.command:up", "Start a whole application from one file.", needs_server=True
        ),
        "deploy": Command(
            "deploy:deploy", "Release that file on machines with systemd, or roll back."
        ),
    },
}

# The title of the help's third part, whose commands the extensions declare.
_EXTENSIONS_TITLE: Final = "Come from another registry (also see 'serve --with')"

# The other commands, by topic. --help only names them, so that it fits on one screen.
_MORE_COMMANDS: Final = {
    "Services": {
        "list": Command("lists:list_group", "List services, rollouts, identities and more."),
        "describe": Command("describe:describe", "Show everything about one service."),
        "resolve": Command("resolve:resolve", "Look up the instances of a service."),
        "watch": Command("watch:watch", "Watch a service, or all services, for changes."),
        "history": Command("history:history", "Show recent changes and their causes."),
        "register": Command("run.register:register", "Register an address as an instance."),
        "deregister": Command(
            "drain_and_deregister:deregister", "Remove an instance, a retired service or a machine."
        ),
    },
    "Traffic": {
        "proxy": Command("proxy:proxy", "Offer services to any program on local ports."),
        "drain": Command(
            "drain_and_deregister:drain", "Take an instance or a host out of service, or return it."
        ),
        "override": Command(
            "overrides:change_override", "Change an instance's weight or metadata, or reset them."
        ),
        "split": Command("split:split", "Split a service's traffic between its versions."),
        "rollout": Command("rollout:rollout", "Roll out a version, and roll back if it is worse."),
        "ready": Command("ready:ready", "Wait until a version is healthy and accepted."),
        "report": Command("report:report", "Report the traffic in a gateway's access log."),
    },
    "Applications": {
        "ps": Command("ps:ps", "Show what should run on each machine, and what does."),
        "logs": Command("logs:logs", "Read or follow the logs of deployed programs."),
        "exec": Command("exec:exec_command", "Run a one-off command as a deployed program."),
        "diff": Command("apply:diff", "Show what 'apply' would change."),
        "apply": Command("apply:apply", "Apply a configuration from TOML files."),
        "export": Command("apply:export", "Print the configuration as TOML."),
        "key": Command("key:key", "Read, write and watch shared settings."),
        "lock": Command("lock:lock", "Run a command on one machine at a time."),
    },
    "Access": {
        "whoami": Command("whoami:whoami", "Show your identity, permissions and namespace."),
        "allow": Command("allow:allow", "Create an identity and print its token."),
        "rotate": Command("allow:rotate", "Issue a new token for an identity."),
        "revoke": Command("allow:revoke", "Revoke an identity and deregister its instances."),
        "trust": Command("trust:trust", "Let workloads log in with their platform's identity."),
        "secure": Command("secure:secure", "Enable authentication on the registry."),
        "mtls": Command("mtls:mtls", "Show or enforce mutual TLS for a service."),
        "ca": Command("ca:ca", "Print the CA certificate for HTTPS clients."),
        "audit": Command("audit:audit", "Show the audit log."),
    },
    "Registry": {
        "status": Command("status:status", "Show the problems of the registry and its services."),
        "ui": Command("ui:ui", "Open the web console in your browser."),
        "doctor": Command(
            "doctor.command:doctor", "Check this machine and a cluster for problems."
        ),
        "cluster": Command("cluster:cluster", "Inspect and change the cluster membership."),
        "snapshot": Command(
            "snapshot:snapshot", "Save, inspect and restore backups.", needs_server=True
        ),
    },
}

# These commands use a small part of the client and its libraries, so all their imports are lazy.
# A command that forks or keeps running must not do that, because an upgrade may replace its files.
_QUERIES: Final = frozenset({
    "describe", "history", "list", "ps", "resolve", "status", "whoami",
    "key delete", "key get", "key list", "key put",
})  # fmt: skip
_REMEDIES: Final = {
    errno.ENOENT: "Create the directory first, or use another path.",
    errno.ENOTDIR: "Part of the path is a file. Use a path inside a directory.",
    errno.EISDIR: "Specify a file instead.",
    errno.EACCES: "Check the permissions, or use another path.",
    errno.EROFS: "Use a path on a writable file system.",
    errno.ENOSPC: "Free up disk space, or use another path.",
}


@cache
def _command_groups() -> dict[str, dict[str, Command]]:
    """Return all subcommands with absolute modules, in the groups and the order of the help."""

    def in_this_package(groups: dict[str, dict[str, Command]]) -> dict[str, dict[str, Command]]:
        return {
            title: {
                name: command._replace(target=f"{__package__}.{command.target}")
                for name, command in group.items()
            }
            for title, group in groups.items()
        }

    groups = in_this_package(_FIRST_COMMANDS)
    for extension_name, extension in extensions().items():
        for name, command in extension.commands.items():
            target = absolute(extension_name, command.target)
            groups.setdefault(_EXTENSIONS_TITLE, {})[name] = command._replace(target=target)
    return groups | in_this_package(_MORE_COMMANDS)


def declared_commands() -> dict[str, Command]:
    """Return all subcommands by name, in the order of the help."""
    groups = _command_groups().values()
    return {name: command for group in groups for name, command in group.items()}


class _LazyCommands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return list(declared_commands())

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write only the commands, because the usage line names both options."""
        self.format_commands(ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        width = max(map(len, declared_commands()))
        for title, group in _command_groups().items():
            if title not in _MORE_COMMANDS:
                with formatter.section(title):
                    formatter.write_dl(
                        [(name.ljust(width), _summary(command)) for name, command in group.items()]
                    )

        with formatter.section("More commands (see 'waypost COMMAND --help')"):
            formatter.write_dl(
                [(topic.ljust(width), ", ".join(group)) for topic, group in _MORE_COMMANDS.items()]
            )

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete an option or the name of a subcommand, without importing any."""
        names = [
            CompletionItem(name, help=_summary(command))
            for name, command in declared_commands().items()
            if name.startswith(incomplete)
        ]
        return names + click.Command.shell_complete(self, ctx, incomplete)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up the subcommand, and suggest a similar name if it does not exist."""
        name = args[0]
        names = declared_commands()
        if name not in names and not name.startswith("-"):
            raise click.UsageError(f"Unknown command {name!r}.{did_you_mean(name, names)}", ctx)
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if (declared := declared_commands().get(cmd_name)) is None:
            return None

        if declared.needs_server and server_problem():
            command = _unavailable_command(cmd_name)
        else:
            command = pkgutil.resolve_name(declared.target)
            if not ctx.resilient_parsing:  # Otherwise, the shell only asks for completions.
                enforce_rules(command, cmd_name)

        command.short_help = _summary(declared)
        return command


def _summary(command: Command) -> str:
    is_unavailable = command.needs_server and server_problem()
    return f"{command.summary} Requires waypost[server]." if is_unavailable else command.summary


def _unavailable_command(name: str) -> click.Command:
    """Build a command that accepts any arguments, and says how to install ``waypost[server]``."""
    return click.Command(
        name,
        callback=require_server,
        add_help_option=False,
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )


def _print_version(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    # click.version_option needs the version in advance, which would slow down every command.
    if is_given and not context.resilient_parsing:
        click.echo(f"{context.info_name} {exact_version()}")
        context.exit()


@click.command(
    cls=_LazyCommands,
    options_metavar="[--version] [--help]",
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
    """Waypost is a service registry. You can start with any of its three parts."""
    # Click calls this function after it has imported the subcommand. A query imports until it ends.
    if not _is_query() and not gc.isenabled():
        gc.freeze()  # Exclude the imported objects from collections.
        gc.enable()
    warn_of_misspelled_variables()


def _is_query() -> bool:
    words = sys.argv[1:3]
    return not _QUERIES.isdisjoint([*words[:1], " ".join(words)])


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

    if command is commands:
        # Importing a subcommand creates many objects and no garbage, so collections would only
        # delay it. `commands` enables them again.
        gc.disable()
        is_completion = bool(os.environ.get("_WAYPOST_COMPLETE"))  # It needs only the options.
        if is_completion or _is_query():
            sys.set_lazy_imports("all")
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
        if isinstance(error, click.exceptions.NoArgsIsHelpError):  # Its text is the help.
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
    except click.Abort, KeyboardInterrupt:
        return exits.INTERRUPTED


def _format_usage_error(error: click.UsageError) -> str:
    """Format a usage error, without a secret that was passed in place of its file."""
    problem = sentence(error.format_message())
    option = error.param if isinstance(error, click.BadParameter) else None
    if option is None or not isinstance(option.type, click.Path):
        return problem

    shown = without_misplaced_secret(redacted(problem))
    has_secret = shown != problem
    return f"{shown} Pass the name of a file, not a secret." if has_secret else problem


def _format_os_error(error: OSError) -> str:
    """Format an OS error, with the path and a suggested fix if they are known."""
    problem = error.strerror or str(error)
    if isinstance(error, UnusableFile):  # Its reason includes the fix.
        return f"Cannot use {without_misplaced_secret(error.filename)} ({problem})."
    if isinstance(error.filename, str | bytes):
        path = Path(os.fsdecode(error.filename))
        problem = f"Cannot use {without_misplaced_secret(str(path))} ({problem.lower()})."
        if error.errno == errno.ENOENT and os.path.isdir(path.parent):  # noqa: PTH112  (never raises)
            return f"{problem} Check the name of the file."

    remedy = _REMEDIES.get(error.errno or 0, "")
    return f"{sentence(problem)} {remedy}".rstrip()
