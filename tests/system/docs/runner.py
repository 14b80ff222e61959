"""Run the code blocks of a documentation page in order, exactly as they are written.

The info string after the opening fence selects how a block runs:

    python                       as a separate program
    python title="test_NAME.py"  as a test file, under pytest
    console                      in a shell, for the lines that start with ``$``

A block with another title is saved under that name if a ``console`` block runs or names the file.
All other blocks are ignored. An in-memory registry listens at ``$WAYPOST``, and serves the APIs
that the test needs. Its addresses replace the default ones of those APIs, unless the page starts
its own nodes. Each page starts in an empty working directory.
"""

import contextlib
import os
import re
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

from tests.support.nodes import server_in_thread
from tests.support.paths import ROOT
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S

BLOCK_TIMEOUT_S = 3 * TIMEOUT_S
"""One block can start a dozen commands, or run the simulator."""
_WITHOUT_REGISTRY = ("docs/other-registries.md",)
"""The pages whose commands must find the page's own node at the default address."""
_FENCE = re.compile(
    r'^```(python|console)(?: title="(test_\w+\.py)")?\n(.*?)^```', re.MULTILINE | re.DOTALL
)
_FILE = re.compile(r'^```\w+ title="([\w.]+)"\n(.*?)^```', re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    """A runnable code block."""

    line: int
    language: str
    test_file: str | None
    content: str


def blocks_of(page: str) -> list[Block]:
    """Return the runnable blocks of a page, in order."""
    text = (ROOT / page).read_text("utf-8")
    return [
        Block(text.count("\n", 0, match.start()) + 1, *match.groups())
        for match in _FENCE.finditer(text)
    ]


@contextlib.contextmanager
def environment(directory: Path) -> Generator[dict[str, str]]:
    """Run a registry, and yield an environment with its address."""
    with _registry(directory) as (env, _):
        yield env


@contextlib.contextmanager
def _registry(directory: Path) -> Generator[tuple[dict[str, str], dict[str, str]]]:
    """Yield the environment, and the replacement for each default address."""
    with server_in_thread(dns_port=0) as thread:
        addresses = {
            "127.0.0.1:8500": thread.server.http_address,
            "127.0.0.1:8502": thread.server.addresses.get("xds", ""),
            "-p 8600": f"-p {thread.server.addresses['dns'].rpartition(':')[2]}",
        }
        env = {
            **os.environ,
            "WAYPOST_SERVE_WITH": "",  # A page must enable the APIs of the nodes that it starts.
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            # The simulator is not installed, so its page must be able to import it from the clone.
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
            "WAYPOST": thread.server.native_address,
            "XDG_CACHE_HOME": str(directory / "cache"),
        }
        yield env, addresses


def run_page(page: str, directory: Path) -> None:
    """Run every block in order, and then end the programs that they left in the background."""
    working_directory, output = directory / "page", directory / "output"
    working_directory.mkdir()
    _save_files(page, working_directory)
    blocks = blocks_of(page)
    has_own_nodes = any(re.search(r"waypost (serve|up)\b", each.content) for each in blocks)
    with _registry(directory) as (env, addresses), contextlib.ExitStack() as stack:
        if page in _WITHOUT_REGISTRY:
            del env["WAYPOST"]
        for written in blocks:
            block = written if has_own_nodes else _with_addresses(written, addresses)
            # A program in the background would keep a pipe open.
            with output.open("w") as file:
                process = Process(
                    _command(block, directory),
                    cwd=working_directory,
                    env=env,
                    stdout=file,
                    stderr=file,
                    start_new_session=True,
                )
            stack.callback(_end_group, stack.enter_context(process).pid)
            code = process.wait(BLOCK_TIMEOUT_S).code
            assert code == 0, f"{page}:{block.line} ended with {code}:\n{output.read_text()}"


def _with_addresses(block: Block, addresses: dict[str, str]) -> Block:
    content = block.content
    for default, actual in addresses.items():
        content = content.replace(default, actual)
    return block._replace(content=content)


def _save_files(page: str, directory: Path) -> None:
    commands = "".join(each.content for each in blocks_of(page) if each.language == "console")
    for name, content in _FILE.findall((ROOT / page).read_text("utf-8")):
        if f" {name}" in commands or f" {Path(name).stem}:" in commands:
            (directory / name).write_text(content)


def _end_group(group: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGTERM)


def _command(block: Block, directory: Path) -> list[str]:
    if block.language == "console":
        # The pages end a watch with `timeout`, which then exits with 124.
        lines = re.findall(r"^\$ (.*)$", block.content, re.MULTILINE)
        script = (line if line.endswith("&") else f"{line} || [ $? = 124 ]" for line in lines)
        return ["bash", "-ec", "\n".join(script)]
    if block.test_file:
        file = directory / block.test_file
        file.write_text(block.content)
        quiet = ["-q", "-p", "no:cacheprovider", "-W", "error", "--rootdir", str(directory)]
        return [sys.executable, "-m", "pytest", *quiet, str(file)]
    return [sys.executable, "-W", "error", "-c", block.content]
