"""The frozen samples are still the files that each release has committed."""

import pytest

from tests.support import releases
from tests.support.paths import ROOT, SAMPLES


@pytest.mark.parametrize("release", releases.RELEASES, ids=releases.short)
def test_no_sample_was_regenerated(release: str) -> None:
    folder = SAMPLES.relative_to(ROOT).as_posix()
    listed = releases.git(release, "ls-tree", "-r", "--name-only", release, f"{folder}/")
    paths = listed.decode().splitlines()
    paths.remove(f"{folder}/README.md")
    # A sample may have been renamed since its release.
    present = {path.read_bytes() for path in SAMPLES.rglob("*") if path.is_file()}

    lost = [
        path for path in paths if releases.git(release, "show", f"{release}:{path}") not in present
    ]

    assert any(path.endswith(".zip") for path in paths)
    assert lost == [], f"Restore these samples with 'git show {releases.short(release)}:PATH'."
