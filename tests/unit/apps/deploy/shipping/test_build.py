"""What the user sees of a build's output, and how a built folder becomes read-only."""

import os
import socket
import stat
import struct
from pathlib import Path

import pytest

from waypost._apps.deploy.shipping.build import Output, seal
from waypost.errors import Rejected


def shown(data: bytes, *values: str) -> list[str]:
    """Return the lines of some output, which must not depend on how it arrives."""
    results = list[list[str]]()
    for size in 7, 4096, len(data):
        output = Output(values)
        lines = list[str]()
        for start in range(0, len(data), size):
            output.add(data[start : start + size])
            lines += output.take()
        results.append([*lines, *output.finish()])

    assert results[0] == results[1] == results[2]
    return results[0]


@pytest.mark.parametrize(
    ("data", "lines"),
    [
        (b"one\r\n\ntwo", ["one", "", "two"]),
        (b"10%\r50%\r100%\r\ndone\r", ["100%", "done"]),
        ("Größe ✓\n".encode(), ["Größe ✓"]),
        (b"bad \xff byte\n", ["bad � byte"]),
        (b"\x1b[1;31mred\x1b[0m\x07\x00\ttab\n", ["red\ttab"]),
        (b"x" * 100_000 + b"\nnext\n", ["x" * 1000 + "...", "next"]),
    ],
    ids=["endings", "progress", "unicode", "invalid", "controls", "endless"],
)
def test_output_becomes_short_printable_lines(data: bytes, lines: list[str]) -> None:
    assert shown(data) == lines


def test_flood_keeps_its_start_and_its_end() -> None:
    lines = shown(b"".join(b"%d secret\n" % number for number in range(20_000)), "secret")

    assert lines[4999] == "4999 ***"
    assert lines[5001:5003] == ["(14,800 lines are left out.)", "19800 ***"]
    assert lines[-1] == "19999 ***"


@pytest.mark.parametrize(
    ("values", "data", "lines"),
    [
        (["hunter2"], b"a hunter2 b hunter2", ["a *** b ***"]),
        (["hunter2"], b"hun\x1b[1mter2", ["***"]),
        (["1", "", "yes"], b"1 package: yes", ["1 package: yes"]),
        (["{\r\n  first\r\n  second\r\n}"], b"{\nfirst\n  second\n}", ["{", "***", "  ***", "}"]),
        (["abcdef", "defghi"], b"<abcdefghi>", ["<***>"]),
        (["postgres://shop:hunter2@db/shop"], b"bad password hunter2", ["bad password ***"]),
        (["s" * 9000], b"key " + b"s" * 9000, ["key ***..."]),
    ],
    ids=["plain", "colored", "short", "lines", "overlap", "url", "long"],
)
def test_values_are_masked(values: list[str], data: bytes, lines: list[str]) -> None:
    assert shown(data, *values) == lines


@pytest.mark.parametrize("filler", [b"x", b"\x07"])
def test_cut_of_a_long_line_shows_no_part_of_a_value(filler: bytes) -> None:
    for length in *range(985, 1005), *range(3990, 4020):
        assert "S" not in "".join(shown(filler * length + b"SSSSSSSSS!" + b"y" * 99, "SSSSSSSSS!"))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "cache").mkdir()
    (tmp_path / "release").mkdir()
    return tmp_path / "release"


def test_seal_removes_special_bits_and_sockets(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "tool").touch()
    (folder / "tool").chmod(0o6777)
    monkeypatch.chdir(folder)  # The path of a socket must be short.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")

    seal(folder, folder.with_name("cache"))

    assert {e.name: stat.S_IMODE(e.stat().st_mode) for e in folder.iterdir()} == {"tool": 0o755}


def test_seal_removes_access_lists(folder: Path) -> None:
    # The entries are the owner, the user 1234, the group, the mask and the others.
    entries = (1, 7, -1), (2, 7, 1234), (4, 5, -1), (16, 7, -1), (32, 5, -1)
    access_list = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    try:
        for kind in "access", "default":
            os.setxattr(folder, f"system.posix_acl_{kind}", access_list)
    except OSError:
        pytest.skip("needs a file system with access control lists")

    seal(folder, folder.with_name("cache"))

    assert not [name for name in os.listxattr(folder) if "acl" in name]


def test_seal_changes_nothing_outside_the_folder(folder: Path) -> None:
    cache = folder.with_name("cache")
    outside = folder.with_name("outside")
    outside.touch(0o600)
    (folder / "file").symlink_to(outside)
    (folder / "parent").symlink_to(folder.parent)
    (folder / "loop").symlink_to("loop")
    seal(folder, cache)

    (folder / "twin").hardlink_to(outside)
    with pytest.raises(Rejected, match="hard link outside"):
        seal(folder, cache)
    assert stat.S_IMODE(outside.stat().st_mode) == 0o600


@pytest.mark.parametrize("target", ["../cache", "../cache/missing", "../cache/out", "../alias/out"])
def test_seal_refuses_a_link_through_the_cache(folder: Path, target: str) -> None:
    cache = folder.with_name("cache")
    (cache / "out").symlink_to("/usr/bin")
    folder.with_name("alias").symlink_to(cache)
    (folder / "link").symlink_to(target)

    with pytest.raises(Rejected, match="linked 'link' to its cache"):
        seal(folder, cache)
