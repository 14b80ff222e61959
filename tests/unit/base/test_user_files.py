"""Tests for the reader of users' text files, and for the modules that depend on it."""

# pyright: reportPrivateUsage=false

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from waypost._apps.file.files import read_configuration
from waypost._apps.file.toml_parser import NESTING_MAX, parse_toml
from waypost._apps.file.value_types import _load_certificates
from waypost._base.connection_files import read_connection_file
from waypost._base.user_files import FILE_BYTES_MAX, read_user_file
from waypost._client.link.login import _read_jwt
from waypost._server.pki.cluster_secret import (
    ClusterSecret,
    generate_cluster_secret,
    read_cluster_secret,
)
from waypost.errors import Invalid, WaypostError

SECRET = generate_cluster_secret()
READERS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "secret": (SECRET, lambda file: read_cluster_secret(file).fingerprint),
    "connection": ("localhost:1", lambda file: read_connection_file(str(file)).strip()),
    "jwt": ("a.b.c", _read_jwt),
    "services": ("[services.a]\nmin_instances = 2", lambda file: read_configuration(file, "", {})),
    "authority": (
        "# Autorité\n" + ClusterSecret(SECRET).certificate.decode(),
        lambda file: _load_certificates(str(file)).get_ca_certs(),
    ),
}


@pytest.mark.parametrize("kind", READERS)
def test_file_from_windows_means_the_same(tmp_path: Path, kind: str) -> None:
    text, read = READERS[kind]
    file = tmp_path / "file"
    file.write_text(text, "utf-8")
    expected = read(file)

    file.write_text(f"{text}\n", "utf-8-sig", newline="\r\n")
    assert expected
    assert read(file) == expected


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
@pytest.mark.parametrize("kind", READERS)
def test_other_encoding_is_named_as_the_problem(tmp_path: Path, kind: str, encoding: str) -> None:
    text, read = READERS[kind]
    file = tmp_path / "file"
    file.write_text(text + ("é" if encoding == "latin-1" else ""), encoding)

    with pytest.raises((OSError, ValueError, WaypostError), match="not UTF-8 text; save it"):
        read(file)


def test_size_limit_is_exact(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("a" * FILE_BYTES_MAX)
    assert len(read_user_file(file)) == FILE_BYTES_MAX

    file.write_text("a" * (FILE_BYTES_MAX + 1))
    with pytest.raises(OSError, match="larger than 4 MiB"):
        read_user_file(file)


def test_inline_table_may_have_several_lines() -> None:
    text = 'env = {\n  A = "1",  # first\n  B = "2",\n}'
    assert parse_toml(text) == {"env": {"A": "1", "B": "2"}}


NESTED: dict[str, Callable[[int], str]] = {
    "key": lambda depth: ".".join(["a"] * depth) + " = 1.5",
    "header": lambda depth: "[" + " . ".join(['"a,="'] * depth) + "]",
    "array": lambda depth: "a = " + "[" * depth + "]" * depth,
    "table": lambda depth: "a = " + "{a = " * depth + "1" + "}" * depth,
}


@pytest.mark.parametrize("nested", NESTED.values(), ids=NESTED)
def test_nesting_limit_is_exact(nested: Callable[[int], str]) -> None:
    assert parse_toml(nested(NESTING_MAX))
    with pytest.raises(ValueError, match=f"more than {NESTING_MAX}"):
        parse_toml(nested(NESTING_MAX + 1))


@pytest.mark.parametrize(
    "form",
    ["'X'", r'"\"X\\"', '"""\n""X\\\n""""', "'''\n''X\n''''", "1  # it's X", f"[{'1.5, ' * 40}]"],
)
def test_strings_and_comments_neither_count_as_nesting_nor_hide_it(form: str) -> None:
    text = "a = " + form.replace("X", "[{a." * 40) + "\n"
    assert "a" in parse_toml(text)
    with pytest.raises(ValueError, match="dotted key"):
        parse_toml(text + "b." * 40 + "b = 1")


@pytest.mark.parametrize("links", [{"a/x": "."}, {"a/x": "../.."}, {"a/x": "../b", "b/x": "../a"}])
def test_loop_of_links_is_refused(tmp_path: Path, links: dict[str, str]) -> None:
    top = tmp_path / "top"
    for link, target in links.items():
        (top / link).parent.mkdir(parents=True)
        (top / link).symlink_to(target)

    with pytest.raises(Invalid, match=re.escape("makes a loop. Remove the link.")):
        read_configuration(top, "", {})


def test_directory_with_many_ways_to_it_is_read_once(tmp_path: Path) -> None:
    for level in range(30):
        (tmp_path / str(level)).mkdir()
        for name in "ab":
            (tmp_path / str(level) / name).symlink_to(f"../{level + 1}")
    (tmp_path / "30").mkdir()
    (tmp_path / "30/a.toml").write_text("[services.a]")

    assert len(read_configuration(tmp_path, "", {}).entries) == 1
