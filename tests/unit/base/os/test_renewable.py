"""A value follows its files, and survives a renewal that is incomplete."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from waypost._base.os.renewable import Renewable


def test_unchanged_files_are_loaded_once(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1")
    load = Mock(return_value=1)
    value = Renewable([str(tmp_path / "a"), "", None], load)

    assert [value.current(), value.current()] == [1, 1]
    assert load.call_count == 1


def test_previous_value_stays_until_the_file_is_usable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "a"
    value = Renewable([str(file)], lambda: int(file.read_text()))
    with pytest.raises(FileNotFoundError):
        value.current()
    file.write_text("1")
    assert value.current() == 1

    file.write_text("")
    assert [value.current(), value.current()] == [1, 1]
    assert caplog.text.count("Keeping the previous contents") == 1
    file.unlink()
    assert value.current() == 1

    file.write_text("22")
    assert value.current() == 22


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="Windows has no named pipes of this kind.")
def test_pipe_is_loaded_once(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "a")
    value = Renewable([str(tmp_path / "a")], Mock(side_effect=[1, 2]))
    value.current()
    os.utime(tmp_path / "a", (1, 1))

    assert value.current() == 1
