"""Tests for the grammar of ``.env``, and for the file in which a deploy saves variables."""

import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from waypost._apps.file import saved_variables
from waypost._apps.file.env_file import EnvFile, read_env_file
from waypost._apps.file.saved_variables import is_saved, read_saved, saved_text
from waypost.errors import Invalid

_BASH = shutil.which("bash") or ""
_PLAIN = "abZ09_-+=:/.,@%é"
_QUOTED = _PLAIN + " \t\n#*?;&|<>()~"
_OPERATORS = ":-", "-", ":+", "+", ":?", "?"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / ".env"


def _read(file: Path, text: str, **environment: str) -> EnvFile:
    file.write_bytes(text.encode())
    return read_env_file(file, environment)


class _Generator:
    """Writes a file in the syntax that Compose and the shell share."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self.names = ["EMPTY", "FULL"]
        self.text = "EMPTY=\nFULL=x\n"
        for _ in range(12):
            self._add_line()

    def _add_line(self) -> None:
        choice = self._random.choice
        name = f"V{self._random.randrange(8)}"
        before = choice(["", "", "export ", "  ", "\n", "# It's $X\n", "export FULL\n"])
        value = choice([self._single_quoted, self._double_quoted, self._unquoted])()
        after = choice(["", "", " ", ' # It\'s a "comment" $X'])

        self.text += f"{before}{name}={value}{after}\n"
        if name not in self.names:
            self.names.append(name)

    def _some(self, pieces: list[str]) -> str:
        return "".join(self._random.choices(pieces, k=self._random.randrange(7)))

    def _single_quoted(self) -> str:
        pieces = [*_QUOTED, *'$$"`{}', "${FULL}", "$ABSENT", "\\\\", "\\n", "\\$"]
        return f"'{self._some(pieces)}'"

    def _double_quoted(self) -> str:
        pieces = [*_QUOTED, "'", "{}", '\\"', "\\\\", "\\$", "\\${FULL}", "\\q", "$ ", "$/"]
        return f'"{self._some(pieces + [self._reference(2) for _ in range(20)])}"'

    def _unquoted(self) -> str:
        return self._some([*_PLAIN, "a#b", "$/"] + [self._reference(2) for _ in range(10)])

    def _reference(self, depth: int) -> str:
        choice = self._random.choice
        if not depth or self._random.random() < 0.4:
            return choice(["${%s}", "$%s/"]) % choice(self.names)

        operator = choice(_OPERATORS)
        name = "FULL" if "?" in operator else choice([*self.names, "ABSENT", "EMPTY"])
        word = self._some([*_PLAIN] + [self._reference(depth - 1)] * 4)
        return f"${{{name}{operator}{word}}}"


@pytest.mark.slow
@pytest.mark.skipif(not _BASH or sys.platform == "win32", reason="The test needs bash.")
def test_values_are_those_of_bash(tmp_path: Path) -> None:
    generators = [_Generator(seed) for seed in range(150)]
    script = ""
    for seed, generator in enumerate(generators):
        (tmp_path / f"{seed}.env").write_text(generator.text, "utf-8")
        words = " ".join(f'"${name}"' for name in generator.names)
        script += f"unset ${{!V*}}; . ./{seed}.env; printf '%s\\0' {words}\n"

    output = subprocess.check_output([_BASH, "-eu"], input=script.encode(), cwd=tmp_path, env={})

    values = iter(output.decode().split("\0"))
    for seed, generator in enumerate(generators):
        expected = {name: next(values) for name in generator.names}
        assert dict(read_env_file(tmp_path / f"{seed}.env", {})) == expected, generator.text


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r"'C:\dir\'", "C:\\dir\\"),
        (r"C:\dir", r"C:\dir"),
        (r"'it\'s'", "it's"),
        (r'"a\nb"', "a\nb"),
        (" two words  # A comment.", "two words"),
        (" # A comment.", ""),
        ("#fff", "#fff"),
        ("pa$1$(date)$", "pa$1$(date)$"),
        ('${ABSENT:-{"a": {}}}', '{"a": {}}'),
        ("${HOME:-$ABSENT}", "/home"),
        ('"a\r\nb"\r', "a\nb"),
    ],
)
def test_value_outside_the_generated_syntax(file: Path, written: str, value: str) -> None:
    assert _read(file, f"A={written}\nB='b'\n", HOME="/home") == {"A": value, "B": "b"}


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ("a$hunter2", "not set"),
        ('"${hunter2}"', "not set"),
        ("${ABSENT:-$hunter2}", "not set"),
        ("hunter2$$", r"has \$\$"),
        (r"a\$hunter2", "outside quotes"),
        ("${hunter2", "invalid"),
        ("${hunter2:=a}", "invalid"),
        ("${A:-hunter2", "not closed"),
        ("${A:?hunter2}", "requires"),
        pytest.param("${A:-" * 2000 + "}" * 2000, "nests", id="deep"),
    ],
)
def test_fault_shows_only_when_the_value_is_used(file: Path, written: str, problem: str) -> None:
    values = _read(file, f"GOOD='a\nb'\nBAD={written}\nDERIVED=${{BAD:-a}}\n")

    assert values["GOOD"] == "a\nb"
    for name in "BAD", "DERIVED":
        with pytest.raises(Invalid, match=rf"\.env: .* BAD in line 3 .*{problem}") as caught:
            values.get(name)
        assert "hunter2" not in caught.value.message


def test_lines_that_multiply_each_other_are_refused(file: Path) -> None:
    lines = [f"A{number + 1}=" + f"${{A{number}}}" * 10 for number in range(10)]

    with pytest.raises(Invalid, match="up to line 6 insert more than 1,048,576 characters"):
        _read(file, "\n".join(["A0=0123456789", *lines]))


def test_file_in_utf_16_is_refused(file: Path) -> None:
    file.write_text("A=1\n", "utf-16")

    with pytest.raises(Invalid, match=r"\.env .*not UTF-8"):
        read_env_file(file, {})


def _awkward_values() -> dict[str, str]:
    generator = random.Random(0)
    pieces = [*"\\'\"$${}#\n\r\t =nr\x85\u2028\ufeffé", "${A}", "${B:-c}", "${:-$}", "\\'"]
    return {
        f"V{number}": "".join(generator.choices(pieces, k=generator.randrange(10)))
        for number in range(1000)
    }


def test_any_value_survives_being_saved(file: Path) -> None:
    values = _awkward_values()

    file.write_bytes(saved_text(values).encode())

    assert read_saved(file, {"A": "a"}) == values


@pytest.mark.slow
def test_python_dotenv_reads_the_saved_values(file: Path) -> None:
    from dotenv import dotenv_values

    values = dict(list(_awkward_values().items())[:200])

    file.write_bytes(saved_text(values).encode())

    assert dotenv_values(file) == values


def test_file_that_an_earlier_build_saved_keeps_its_meaning(file: Path) -> None:
    file.write_text("A='a\\\\b$c'\nB='it\\'\ns'\nC='${A}${ABSENT}'\n")

    assert read_saved(file, {}) == {"A": "a\\b$c", "B": "it'\ns", "C": "a\\b$c"}


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has deploys.")
@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("/lib/waypost-deploy/shop/api@r1.env", True),
        ("/shop/api@r1.env//deleted", True),
        ("/home/me/shop/.env", False),
    ],
)
def test_saved_file_is_recognized_by_its_mount(
    file: Path, monkeypatch: pytest.MonkeyPatch, source: str, expected: bool
) -> None:
    mounts = file.with_name("mountinfo")
    mounts.write_text(f"9 1 8:1 {source} {file} ro - ext4 /dev/sda1 rw\n")
    monkeypatch.setattr(saved_variables, "_MOUNTS", mounts)

    assert is_saved(file) == expected
    assert not is_saved(mounts)
