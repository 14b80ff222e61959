"""Explains why the system cannot run a file, since its own error often blames the wrong one."""

import os
from pathlib import Path
from typing import Final
lazy import shutil

_FIRST_LINE_BYTES: Final = 256  # Linux reads no more of a script.


def fault_of(name: str, search_path: str | None = None, directory: Path | None = None) -> str:
    """Describe why a program cannot run, with the fix. Return "" if it can run or is missing.

    A name with a slash is relative to ``directory``. Any other is looked up in ``search_path``.
    """
    if os.name == "nt":
        return ""
    if "/" in name and directory:
        name = str(directory / name)

    file = shutil.which(name, path=search_path)
    if file is None:
        file = shutil.which(name, os.F_OK, search_path)
        return f"{file} is not executable. Run 'chmod +x' on it." if file else ""

    try:
        with Path(file).open("rb") as stream:
            line = stream.readline(_FIRST_LINE_BYTES)
    except OSError:  # A binary can run without being readable.
        return ""

    words = os.fsdecode(line[2:]).split()
    if not (line.startswith(b"#!") and line.endswith(b"\n") and words):
        return ""

    # The carriage return becomes a part of the last word, which is fatal if that names the program.
    interpreter = Path(words[0])
    name_position = 2 if interpreter.name == "env" else 1
    if line.endswith(b"\r\n") and len(words) == name_position and not line[-3:-2].isspace():
        return f"{file} has Windows line endings (CRLF). Save it with LF."
    if interpreter.is_absolute() and not interpreter.exists():
        return (
            f"{file} needs the interpreter {words[0]!r}, which does not exist. Install it, or "
            "correct the file's first line."
        )
    return ""
