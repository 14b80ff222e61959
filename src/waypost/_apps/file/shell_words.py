"""Finds the scripts among the words of a command, as in ``nice bash -euo pipefail -c SCRIPT``."""

import re
from collections.abc import Iterator, Sequence
from pathlib import PureWindowsPath
from typing import Final, NamedTuple

_POSIX_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "ksh", "mksh", "zsh"})

# These shells have another syntax.
_OTHER_SHELLS: Final = frozenset({"csh", "fish", "tcsh"})

# These programs pass the word after their own -c to a shell.
_SHELL_STARTERS: Final = frozenset({"flock", "runuser", "su"})

# These programs start a command with another environment than their own.
_ISOLATING: Final = frozenset({
    "doas", "docker", "docker-compose", "kubectl", "nerdctl", "podman", "runuser", "ssh", "su",
    "sudo", "systemd-run",
})  # fmt: skip

_OPTION: Final = re.compile(r"[-+][A-Za-z]+|--[a-z-]*|-")
_CLEARING_OPTION: Final = re.compile(r"-|-[a-z]*i[a-z]*|--ignore-environment")  # Of `env`.


class Script(NamedTuple):
    """A shell in a command, and the place of its script."""

    shell: str
    position: int | None  # The script's index in the words, or None if it is the standard input.
    obstacle: str  # The program that keeps Waypost's variables from the script, or "".


def scripts_in(words: Sequence[str]) -> Iterator[Script]:
    """Yield the scripts of the shells in a command, whichever programs come before them."""
    names = [_program_name(word) for word in words]

    for index, name in enumerate(names):
        if name in _POSIX_SHELLS | _OTHER_SHELLS:
            letters, position = _options_at(words, index + 1)
            obstacle = name if name in _OTHER_SHELLS else _obstacle_in(names[:index])
            has_operand = position < len(words)
            if "c" in letters and has_operand:
                yield Script(name, position, obstacle)
            elif "s" in letters or not has_operand:
                yield Script(name, None, obstacle)
        elif name in _SHELL_STARTERS and (after_c := _position_after_c(names, index + 1)):
            yield Script("sh", after_c, _obstacle_in(names[:after_c]))


def _program_name(word: str) -> str:
    is_assignment = "=" in word  # As in "env GIT_SSH=/usr/bin/ssh".
    if is_assignment:
        return word
    return PureWindowsPath(word).name.removesuffix(".exe")  # It knows both kinds of separator.


def _options_at(words: Sequence[str], position: int) -> tuple[str, int]:
    """Return the letters of a shell's short options, and the index of its first operand."""
    letters = ""
    while position < len(words) and _OPTION.fullmatch(option := words[position]):
        position += 1
        if option in ("-", "--"):
            break

        if option in ("--rcfile", "--init-file"):
            position += 1
        elif not option.startswith("--"):
            letters += option[1:]
            position += option.lower().count("o")  # As in "-euo pipefail" and "-O extglob".
    return letters, position


def _position_after_c(names: Sequence[str], start: int) -> int | None:
    """Return the index of the script of ``flock FILE -c``, but not of ``flock FILE tool -c``."""
    operands = 0
    operands_max = 1 if names[start - 1] == "flock" else 2  # As in "su -s /bin/sh app -c".
    for index in range(start, len(names) - 1):
        if names[index] in ("-c", "--command"):
            return index + 1 if operands <= operands_max else None

        is_option_or_number = re.fullmatch(r"-.*|[\d.]+", names[index])
        if not is_option_or_number:
            operands += 1
    return None


def _obstacle_in(names: Sequence[str]) -> str:
    for index, name in enumerate(names):
        if name in _ISOLATING:
            return name
        if name == "env" and any(map(_CLEARING_OPTION.fullmatch, names[index + 1 :])):
            return "env -i"
    return ""
