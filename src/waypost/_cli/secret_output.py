"""Deliver a new token or secret to the user, and warn about files that expose one."""

import contextlib
import os
import stat
import sys
import tempfile
from pathlib import Path
from typing import Final, TextIO

import click
import msgspec

from waypost._base.os.terminal import warn
from waypost._cli.options import is_json_chosen
from waypost._cli.output import echo
lazy from waypost._server.pki.private_files import replace_private

_SHARED: Final = stat.S_IRWXG | stat.S_IRWXO


def require_writable(
    _context: click.Context, _option: click.Parameter, file: Path | None
) -> Path | None:
    """Test the path before the command runs, because a token that is not saved is lost."""
    if file is None:
        return None
    if file.exists() and not file.is_file():
        raise click.BadParameter(f"{file} is not a regular file. Omit the option to print.")

    try:
        tempfile.TemporaryFile(dir=file.parent).close()
    except OSError as error:
        error.filename = str(file)
        raise
    return file


output_option = click.option(
    "--output",
    "file",
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    callback=require_writable,
    metavar="FILE",
    help="Write the result to FILE, which only you can read, instead of printing it.",
)


def deliver(line: str, file: Path | None, as_json: object = None) -> None:
    """Print a line with a secret, or write the line to ``file`` if one is given.

    The file is replaced, and only its owner can read it. With ``--json``, the encoded ``as_json``
    is delivered instead of ``line``.
    """
    if is_json_chosen():
        line = msgspec.json.encode(as_json).decode()

    if file is not None:
        replace_private(file, f"{line}\n".encode())
        return

    make_private(sys.stdout)
    echo(line)


def make_private(stream: TextIO) -> None:
    """Restrict a stream's regular file, if any, to its owner, or raise ``OSError``.

    Call this before the registry learns of a new token, because a token that is not saved is lost.
    """
    if sys.platform == "win32":  # The mode does not control the readers there.
        return
    try:
        descriptor = stream.fileno()
        mode = os.fstat(descriptor).st_mode
    except OSError:  # A replacement of stdout may have no descriptor.
        return
    if not stat.S_ISREG(mode) or not mode & _SHARED:
        return

    with contextlib.suppress(OSError):
        os.fchmod(descriptor, mode & stat.S_IRWXU)
    if os.fstat(descriptor).st_mode & _SHARED:  # Some file systems ignore the change silently.
        raise PermissionError(
            "The output has a secret, but its file cannot be made private. Redirect the output to "
            "a file that you own"
        )


def warn_if_exposed(*files: Path | None) -> None:
    for file in filter(None, files):
        with contextlib.suppress(OSError):  # The file's reader reports a missing file.
            if _is_exposed(file.stat()):
                warn(f"The token file {file} is readable by all users. Run 'chmod 600 {file}'.")


def _is_exposed(status: os.stat_result) -> bool:
    # A group is a deliberate way to share a file. On Windows, the mode does not show the readers.
    mode = status.st_mode
    return sys.platform != "win32" and stat.S_ISREG(mode) and bool(mode & stat.S_IROTH)
