"""Run the code blocks of a documentation page in order, exactly as they are written.

The info string after the opening fence selects how a block runs:

    python                       as a separate program
    python title="test_NAME.py"  as a test file, under pytest
    console                      in a shell, for the lines that start with ``$``

All other blocks are ignored. An in-memory registry listens at ``$WAYPOST``, ``$WAYPOST_HTTP`` and
``$WAYPOST_DNS``. Each page starts in an empty working directory.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig

BLOCK_S = 60
_FENCE = re.compile(
    r'^```(python|console)(?: title="(test_\w+\.py)")?\n(.*?)^```', re.MULTILINE | re.DOTALL
)


class Block(NamedTuple):
    """A code block that runs."""

    line: int
    language: str
    test_file: str | None
    content: str


def blocks_of(page: str) -> list[Block]:
    """The blocks of a page, in order."""
    text = (ROOT / page).read_text("utf-8")
    return [
        Block(text.count("\n", 0, match.start()) + 1, *match.groups())
        for match in _FENCE.finditer(text)
    ]


@contextlib.contextmanager
def environment(directory: Path) -> Iterator[dict[str, str]]:
    """A registry, named in the environment as a reader would have it."""
    ports = {"native_port": 0, "http_port": 0, "dns_port": 0, "xds_port": 0}
    thread = ServerThread(ServerConfig(**ports)).start()
    try:
        yield {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            # The simulator is not installed, so its page must be able to import it from the clone.
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
            "WAYPOST": thread.server.native_address,
            "WAYPOST_HTTP": thread.server.http_address,
            "WAYPOST_DNS": thread.server.addresses["dns"],
            "WAYPOST_XDS": thread.server.addresses["xds"],
            "XDG_CACHE_HOME": str(directory / "cache"),
        }
    finally:
        thread.stop()


def run_page(page: str, directory: Path) -> None:
    """Run every block in order; what one leaves in the background ends with the page."""
    groups: list[int] = []
    here = directory / "here"
    here.mkdir()
    with environment(directory) as environ:
        try:
            for block in blocks_of(page):
                _run(page, block, environ, directory, here, groups)
        finally:
            for group in groups:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGTERM)


def _run(
    page: str,
    block: Block,
    environ: dict[str, str],
    directory: Path,
    here: Path,
    groups: list[int],
) -> None:
    # Not through a pipe: a program left in the background would hold it open.
    with (directory / "output").open("w+") as output:
        process = subprocess.Popen(
            _command(block, directory),
            cwd=here,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        groups.append(process.pid)
        try:
            code: int | str = process.wait(BLOCK_S)
        except subprocess.TimeoutExpired:
            code = f"no end within {BLOCK_S} s"
        output.seek(0)
        assert code == 0, f"{page}:{block.line} ended with {code}:\n{output.read()}"


def _command(block: Block, directory: Path) -> list[str]:
    if block.language == "console":
        # A watch that `timeout` ends did what it should: 124 is its end.
        lines = re.findall(r"^\$ (.*)$", block.content, re.MULTILINE)
        script = (line if line.endswith("&") else f"{line} || [ $? = 124 ]" for line in lines)
        return ["bash", "-ec", "\n".join(script)]
    if block.test_file:
        file = directory / block.test_file
        file.write_text(block.content)
        quiet = ["-q", "-p", "no:cacheprovider", "-W", "error", "--rootdir", str(directory)]
        return [sys.executable, "-m", "pytest", *quiet, str(file)]
    return [sys.executable, "-W", "error", "-c", block.content]
