"""Finds the scripts among the words of a command, as in ``nice bash -euo pipefail -c SCRIPT``."""

import re
from collections.abc import Iterator, Sequence
from pathlib import PureWindowsPath
from typing import Final, NamedTuple

_POSIX_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "ksh", "mksh", "rbash", "zsh"})

# These shells have another syntax.
_OTHER_SHELLS: Final = frozenset({"csh", "fish", "tcsh"})

# These programs pass the word after their own -c to a shell.
_SHELL_STARTERS: Final = frozenset({"flock", "runuser", "script", "su"})

# These programs, and these options of bwrap and setpriv, give a command another environment.
_ISOLATING: Final = frozenset({
    "doas", "docker", "docker-compose", "incus", "kubectl", "lxc", "machinectl", "nerdctl", "oc",
    "pkexec", "podman", "podman-compose", "runuser", "ssh", "su", "sudo", "systemd-run",
    "--clearenv", "--reset-env",
})  # fmt: skip

_CLEARING_OPTIONS: Final = {"env": r"-|-v*i.*|--ignore-environment", "exec": r"-l*c.*"}

_OPTION: Final = re.compile(r"[-+][A-Za-z]+|--[a-z-]*|-")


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
            obstacle = name if name in _OTHER_SHELLS else _obstacle_in(words[:index])
            has_operand = position < len(words)
            if "c" in letters and has_operand:
                yield Script(name, position, obstacle)
            elif "s" in letters or not has_operand:
                yield Script(name, None, obstacle)
        elif name in _SHELL_STARTERS and (after_c := _position_after_c(names, index + 1)):
            yield Script("sh", after_c, _obstacle_in(words[:after_c]))
        elif name == "env":
            yield from _split_strings(words, index)


def _program_name(word: str) -> str:
    is_assignment = "=" in word  # As in "env GIT_SSH=/usr/bin/ssh".
    is_users_script = word.endswith("/script") and word != "/usr/bin/script"
    if is_assignment or is_users_script:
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
        if re.fullmatch(r"-[a-z]*c|--command", names[index]):
            return index + 1 if operands <= operands_max else None

        is_option_or_number = re.fullmatch(r"-.*|[\d.]+", names[index])
        if not is_option_or_number:
            operands += 1
    return None


def _split_strings(words: Sequence[str], env_index: int) -> Iterator[Script]:
    """Yield the text of ``env -S``, which has a syntax of its own and may start a shell."""
    for index in _own_options(words, env_index):
        if option := re.match(r"-[iv]*S|--split-string", words[index]):
            position = index + 1 if option[0] == words[index] else index
            if position < len(words):
                yield Script("env", position, "env -S")


def _obstacle_in(words: Sequence[str]) -> str:
    for index, name in enumerate(map(_program_name, words)):
        if name in _ISOLATING:
            return name

        if name in _CLEARING_OPTIONS:
            options = [words[position] for position in _own_options(words, index)]
            if any(re.fullmatch(_CLEARING_OPTIONS[name], option) for option in options):
                return "env -i" if name == "env" else "exec -c"
    return ""


def _own_options(words: Sequence[str], program_index: int) -> Iterator[int]:
    """Yield the indexes of the options of ``env`` or ``exec``, which end at the first operand."""
    index = program_index + 1
    while index < len(words) and words[index].startswith("-"):
        yield index
        has_value = re.fullmatch(r"-[a-z]?[auCPS]|--(argv0|chdir|unset)", words[index])
        index += 2 if has_value else 1
