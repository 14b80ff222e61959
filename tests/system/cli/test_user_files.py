"""Tests for commands that get a pipe or an endless file."""

import subprocess

import pytest

from tests.support.processes import WAYPOST
from tests.support.waiting import TIMEOUT_S


def _run(*arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [*WAYPOST, *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False)


def test_apply_reads_a_pipe(server: str) -> None:
    text = 'source = "pipe"\r\n[services]\r\npiped = {\r\n  min_instances = 2,\r\n}\r\n'
    applied = _run("apply", "/dev/stdin", "--server", server, stdin=text.encode("utf-8-sig"))
    assert applied.returncode == 0, applied.stderr

    exported = _run("export", "--server", "@/dev/stdin", stdin=server.encode("utf-8-sig"))
    assert b"[services.piped]" in exported.stdout, exported.stderr


@pytest.mark.parametrize("command", ["serve --config /dev/zero", "export --server @/dev/zero"])
def test_endless_file_is_refused(command: str) -> None:
    refused = _run(*command.split())
    assert refused.returncode != 0
    assert b"larger than 4 MiB" in refused.stderr
