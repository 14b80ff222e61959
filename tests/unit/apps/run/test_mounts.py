"""A path is lost unless the kernel's table has a usable mount there."""

import sys
from pathlib import Path

import pytest

from waypost._apps.run import standing


@pytest.mark.skipif(sys.platform == "win32", reason="The table has POSIX paths.")
def test_detached_moved_and_emptied_mounts_are_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = tmp_path.resolve() / "r 1"
    escaped = str(release).replace(" ", r"\040")
    entries = [
        ("/kept", "kept"),
        ("/moved", "moved.old"),
        ("/emptied//deleted", "emptied"),
        ("/repaired//deleted", "repaired"),
        ("/repaired", "repaired"),
    ]
    table = tmp_path / "mountinfo"
    table.write_text(
        "".join(f"2 1 8:1 {source} {escaped}/{path} rw - ext4 a rw\n" for source, path in entries)
    )
    monkeypatch.setattr(standing, "_MOUNT_TABLE", table)

    paths = "kept", "detached", "moved", "emptied", "repaired"
    assert standing.lost_paths(release, paths) == ("detached", "moved", "emptied")
