"""The ``waypost exec`` command. ``_apps/deploy/operate/one_off_unit.py`` has an overview.

This module is the user's side. It opens a channel to a machine, and enters a deployed program,
which makes the machine start a systemd unit with that program's surroundings. It then sends the
command, and relays the standard streams until the command exits.
"""

import io
import os
import signal
import sys
import threading
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final
lazy import termios
lazy import tty

import click

from waypost._apps.deploy.connection import Lost, in_background, write_all
from waypost._apps.deploy.operate import one_off_unit
from waypost._apps.deploy.operate.channel import (
    CHUNK_BYTES,
    Channel,
    Enter,
    Exit,
    Input,
    InputTaken,
    Inventory,
    Output,
    Ready,
    Start,
    WindowSize,
    open_channel,
    serve_standard_streams,
)
from waypost._apps.deploy.operate.inventory import DeployedProgram, Selection, not_found
from waypost._base.os.terminal import warn
from waypost._cli import exits
from waypost._cli.machine_options import (
    as_machine_option,
    chosen_programs,
    program_namespace_option,
    targets_in,
)
from waypost.errors import WaypostError

# The number of input chunks that may be sent before the machine has confirmed any of them. With
# full chunks, this is 2 MiB, which is also the window of ssh.
_INPUTS_IN_FLIGHT: Final = 32


class _ExecCommand(click.Command):
    """Parses only the arguments before ``--``, and passes the rest unchanged as ``command``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = args[end + 1 :]
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        is_complete = ctx.params.get("program") and has_command and not rest
        may_be_incomplete = ctx.params.get("is_machine") or ctx.resilient_parsing
        if not (is_complete or may_be_incomplete):
            ctx.fail("Name a program, and put the command after --, as in 'waypost exec db -- sh'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return ["[OPTIONS]", "PROGRAM", "-- COMMAND..."]


@click.command("exec", cls=_ExecCommand, context_settings={"allow_extra_args": True})
@click.argument("program", default="")
@click.option(
    "--ssh",
    "targets",
    default="",
    metavar="MACHINE[,MACHINE]",
    help="Use the first of these machines that has the program. [default: this machine]",
)
@program_namespace_option
@as_machine_option
def exec_command(
    program: str, command: Sequence[str], targets: str, namespace: str | None, is_machine: bool
) -> int:
    """Run COMMAND with the user, folder, variables, token and upstreams of a deployed program.

    COMMAND gets a terminal if stdin and stdout are both terminals, and binary pipes otherwise. It
    runs without a shell, so use sh -c '...' to expand the program's variables. COMMAND is not
    registered as an instance, and does not count as a run of a job. It is stopped when 'waypost
    exec' exits or loses its connection.

    \b
    Exit codes: that of COMMAND, 128 + N after signal N, or 126 or 127 if it cannot be run.
    With a message: 1 unknown program, 3 a machine is unreachable, 4 refused.
    """
    if is_machine:  # This process is the machine's end of a channel, which open_channel() started.
        serve_standard_streams(one_off_unit.serve)
        return exits.OK

    selection = chosen_programs(program, namespace)
    if not selection.name:
        # PROGRAM is only a namespace, such as "staging/", so the message suggests "staging/api".
        raise click.UsageError(f"Name one program, as in {program}api.")

    # Treat SIGTERM like Ctrl-C, whose exception lets _raw_terminal() restore the terminal.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with _entered(selection, targets_in(targets)) as channel:
        try:
            return _run(channel, command)
        except Lost as error:
            raise Lost(
                f"{error.message} The machine stops the command. Check how far it has come "
                "before you run it again."
            ) from None
        except BrokenPipeError:
            return exits.PIPE_CLOSED


@contextmanager
def _entered(selection: Selection, targets: Sequence[str]) -> Generator[Channel]:
    """Yield the channel to a new unit on the first machine that has the program."""
    choices = list[DeployedProgram]()
    searched = list[str]()

    for target in targets:
        with ExitStack() as stack:
            try:
                channel = stack.enter_context(open_channel(target, "exec"))
                inventory = channel.expect(Inventory)
            except WaypostError as error:
                if len(targets) == 1:
                    raise
                warn(error.message)
                continue

            accepted = [program for program in inventory.programs if program.version]
            if program := selection.only_one_of(accepted):
                if len(targets) > 1:
                    warn(f"Using {program.title} {program.version} on {target}.")
                _enter(channel, program)
                yield channel
                return

            choices += accepted
            searched.append(target or inventory.machine)

    if len(searched) < len(targets):
        raise Lost(f"No machine that responds has {selection.name}. Try again when all respond.")
    raise not_found(selection, choices, searched)


def _enter(channel: Channel, program: DeployedProgram) -> None:
    channel.send(Enter(program))
    try:
        channel.expect(Ready)
    except Lost as error:
        hint = f"The command has not started. See 'waypost logs {program.title}'."
        raise Lost(f"{error.message} {hint}") from None


def _run(channel: Channel, command: Sequence[str]) -> int:
    """Start the command, connect it to the standard streams, and return its exit code."""
    words = [os.fsencode(word) for word in command]
    has_terminal = sys.platform != "win32" and os.isatty(0) and os.isatty(1)
    if not has_terminal:
        channel.send(Start(words))
        return _exchange(channel)

    channel.send(Start(words, _window_size(), os.environ.get("TERM", "dumb")))
    with _raw_terminal(channel):
        return _exchange(channel)


def _exchange(channel: Channel) -> int:
    """Relay the command's input and output until it exits, and return its exit code."""
    stdout = io.FileIO(1, "w", closefd=False)
    stderr = io.FileIO(2, "w", closefd=False)
    window = threading.Semaphore(_INPUTS_IN_FLIGHT)
    in_background(_send_input, channel, window)

    while not isinstance(message := channel.receive(), Exit):
        if isinstance(message, Output):
            write_all(stderr if message.is_error else stdout, message.data)
        elif isinstance(message, InputTaken):
            window.release()
    return message.code


def _send_input(channel: Channel, window: threading.Semaphore) -> None:
    """Send stdin to the command. Each chunk takes a slot of ``window`` until it is confirmed."""
    with suppress(OSError):  # Under nohup, the input cannot be read.
        while window.acquire() and (data := os.read(0, CHUNK_BYTES)):
            channel.send(Input(data))
    channel.send(Input(b""))  # An empty chunk marks the end of the input.


def _window_size() -> WindowSize:
    size = os.get_terminal_size(1)
    return WindowSize(size.lines, size.columns)


@contextmanager
def _raw_terminal(channel: Channel) -> Generator[None]:
    """Leave all keys, such as Ctrl-C, to the command's terminal, and pass on changes of size."""
    assert sys.platform != "win32"

    def resize(*_: object) -> None:
        in_background(channel.send, _window_size())  # A signal handler must not wait for a lock.

    settings = termios.tcgetattr(0)
    signal.signal(signal.SIGWINCH, resize)
    try:
        tty.setraw(0, termios.TCSADRAIN)
        yield
    finally:
        signal.signal(signal.SIGWINCH, signal.SIG_DFL)
        # The terminal may have replied to escape sequences of the command. TCSAFLUSH discards that
        # unread input, which would otherwise appear in the user's shell.
        with suppress(termios.error):
            termios.tcsetattr(0, termios.TCSAFLUSH, settings)
