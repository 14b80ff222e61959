"""Tests for the mistakes in a command that are found before the program starts."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from waypost._apps.file import program_checks
from waypost._apps.file.files import read_configuration
from waypost._apps.file.local_programs import LocalProgram
from waypost.errors import Invalid


def checked(folder: Path, table: str, **variables: str) -> LocalProgram:
    file = folder / "services.toml"
    file.write_text(f"[workers.a]\n{table}")
    written = read_configuration(file, "", {}).programs["a"]
    return program_checks.checked_program(written, {"PATH": os.defpath, **variables}, {})


@pytest.mark.parametrize(
    ("text", "mode", "cause"),
    [
        (b"#!/bin/sh\r\ntrue\r\n", 0o755, "Windows line endings"),
        (b"#!/nowhere/python\n", 0o755, "needs the interpreter '/nowhere/python'"),
        (b"#!/bin/sh\n", 0o644, "is not executable"),
    ],
)
def test_fault_of_a_script_is_named(tmp_path: Path, text: bytes, mode: int, cause: str) -> None:
    (tmp_path / "start").write_bytes(text)
    (tmp_path / "start").chmod(mode)

    with pytest.raises(Invalid, match=cause):
        checked(tmp_path, 'command = "./start"')
    with pytest.raises(Invalid, match=cause):
        checked(tmp_path, 'command = "start"', PATH=str(tmp_path))

    command = sys.executable, "-m", "waypost", "run", "--", "./start"
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert cause in done.stderr


def test_crlf_is_refused_only_where_it_breaks_the_start(tmp_path: Path) -> None:
    script = tmp_path / "start"
    script.write_bytes(b"#!/usr/bin/env true\r\n")
    script.chmod(0o755)
    with pytest.raises(Invalid, match="Windows line endings"):
        checked(tmp_path, 'command = "./start"')

    script.write_bytes(b"#!/usr/bin/true -w\r\n")
    subprocess.run([script], check=True)
    assert checked(tmp_path, 'command = "./start"').command == ("./start",)


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        ("true $OPTS -jar", True),
        ("true ${OPTS}", True),
        ("true $OWN", True),
        ("true ${UNSET:-a b}", True),
        ("true $ONE", False),
        ('true "$OPTS"', False),
        ("true --title=$OPTS $$OPTS", False),
        (r"true a\ $OPTS", False),
        ("sh -c 'exec true $OPTS -jar'", False),
    ],
)
def test_unquoted_variable_with_spaces(tmp_path: Path, command: str, is_refused: bool) -> None:
    (tmp_path / ".env").write_text('OPTS="-Xmx1g -Xss1m"\nONE=-Xmx1g\n')
    program = checked(tmp_path, f"command = {json.dumps(command)}\nenv.OWN = '-a -Dport=$PORT'")

    assert ("has spaces" in program_checks.ambiguous_word(program, {})) == is_refused
