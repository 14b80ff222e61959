"""Asks Git about a project's folder, which may be anywhere in a repository."""

import os
import re
import subprocess
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

from waypost._apps.deploy.manifests import shown_path
from waypost._base.os.terminal import sentence, visible
from waypost.errors import Invalid

# The variables that locate a repository. Git sets some of them for a hook, where they would
# describe a submodule as its parent.
_LOCATING_VARIABLES: Final = (
    "GIT_CEILING_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_DIR",
    "GIT_INDEX_FILE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_WORK_TREE",
)

_SUBMODULE_MODE: Final = b"160000"
_LINK_MODE: Final = b"120000"
_PATHS_PER_CALL: Final = 200  # A command line has a limited length.


class Listing(NamedTuple):
    """The paths that Git knows below a folder, relative to it. Some may have been deleted."""

    tracked: list[bytes]
    submodules: dict[bytes, bytes]  # The recorded commit of each submodule.

    # The untracked paths that are not ignored. The path of a nested repository ends with "/".
    untracked: list[bytes]

    has_hidden_edit: bool  # Whether a file has changed that `git status` was told not to look at.


def is_in_repository(folder: Path) -> bool:
    """Return whether a folder or one above it has a ``.git``.

    Git is not asked. If it were missing or refused, the ignored files would be sent.
    """
    real = folder.resolve()
    return any(os.path.lexists(each / ".git") for each in (real, *real.parents))


def listing_of(folder: Path) -> Listing:
    """List a folder. Raise ``Invalid`` if Git fails, or if the checkout is not whole."""
    tracked = list[bytes]()
    submodules = dict[bytes, bytes]()
    hidden = dict[bytes, tuple[bytes, bytes]]()
    for line in _run(folder, "ls-files", "-z", "--stage", "-v").stdout.split(b"\0")[:-1]:
        # A line has the form "TAG MODE OBJECT STAGE\tPATH".
        fields, _, path = line.partition(b"\t")
        tag, mode, stored, stage = fields.split()
        if stage != b"0":
            raise Invalid(
                f"{shown_path(folder / os.fsdecode(path))} has a merge conflict. Resolve it, and "
                "run 'git add'."
            )
        if tag in b"Ss" and not os.path.lexists(folder / os.fsdecode(path)):
            raise Invalid(
                f"{shown_path(folder / os.fsdecode(path))} is not checked out, so the release "
                "would lack it. Run 'git sparse-checkout disable', or deploy from a full clone."
            )

        if mode == _SUBMODULE_MODE:
            submodules[path] = stored
        else:
            tracked.append(path)
            if tag != b"H":  # It is marked with --skip-worktree or --assume-unchanged.
                hidden[path] = mode, stored

    untracked = _run(folder, "ls-files", "-z", "--others", "--exclude-standard").stdout
    return Listing(tracked, submodules, untracked.split(b"\0")[:-1], _differs(folder, hidden))


def _differs(folder: Path, entries: dict[bytes, tuple[bytes, bytes]]) -> bool:
    """Return whether some path differs from its mode and object in the index."""
    files = dict[str, bytes]()
    for name, (mode, stored) in entries.items():
        path = folder / os.fsdecode(name)
        if mode == _LINK_MODE and path.is_symlink():
            target = _run(folder, "cat-file", "blob", stored.decode()).stdout
            if path.readlink() != Path(os.fsdecode(target)):
                return True
        elif path.is_symlink() or not path.is_file():
            return True
        else:
            files[os.fsdecode(name)] = stored

    # Git does the hashing, because it may convert line endings or apply a filter.
    return any(
        _run(folder, "hash-object", "--", *names).stdout.split() != [files[name] for name in names]
        for names in batched(files, _PATHS_PER_CALL, strict=False)
    )


def is_kept_in_lfs(file: Path) -> bool:
    answer = _run(file.parent, "check-attr", "-z", "filter", "--", file.name).stdout
    return answer.endswith(b"\0lfs\0")


def is_at(folder: Path, commit: bytes) -> bool:
    """Return whether a repository has checked out the commit with this full name."""
    done = _run(folder, "rev-parse", "--quiet", "--verify", "HEAD", may_say_no=True)
    return done.stdout.strip() == commit


def commit_of(folder: Path) -> str:
    """Return the short name of the current commit, or "" before the first commit."""
    done = _run(folder, "rev-parse", "--quiet", "--verify", "--short", "HEAD", may_say_no=True)
    return done.stdout.decode().strip()


def has_changes(folder: Path) -> bool:
    """Return whether a tracked file below a folder differs from the current commit."""
    options = "--porcelain", "--untracked-files=no", "--ignore-submodules=untracked"
    return bool(_run(folder, "status", *options, "--", ".").stdout)


def origin_of(folder: Path) -> str:
    """Return a project's repository and its folder in it, such as "shop/" or "mono/apps/shop".

    The repository is the last part of the URL of Git's ``origin`` without ".git", and is empty if
    there is no such remote. The result is "" for a folder that Git does not track.

    Raises:
        Invalid: The folder is in a repository, but Git fails.
    """
    if not is_in_repository(folder):
        return ""

    # A repository that merely surrounds the project, such as a home directory, says nothing of it.
    if not (os.path.lexists(folder / ".git") or _run(folder, "ls-files", "-z").stdout):
        return ""

    url = _run(folder, "config", "--get", "remote.origin.url", may_say_no=True).stdout
    # Credentials may be before the host or in a query.
    path = re.sub(r"^[\w+.-]+://[^/]*|[?#].*", "", url.decode(errors="replace").strip())
    name = re.split(r"[/:@]", path.rstrip("/").removesuffix(".git").rstrip("/"))[-1]
    prefix = _run(folder, "rev-parse", "--show-prefix").stdout.decode(errors="replace")
    return visible(f"{name}/{prefix.removesuffix('\n').removesuffix('/')}")


def _run(
    folder: Path, *arguments: str, may_say_no: bool = False
) -> subprocess.CompletedProcess[bytes]:
    """Run Git, or raise ``Invalid``. With ``may_say_no``, the exit code 1 is an answer."""
    variables = {name: text for name, text in os.environ.items() if name not in _LOCATING_VARIABLES}
    variables |= {"GIT_DISCOVERY_ACROSS_FILESYSTEM": "1", "GIT_OPTIONAL_LOCKS": "0"}
    problem = f"{shown_path(folder)} is in a Git repository, but"

    try:
        done = subprocess.run(
            ["git", *arguments],
            cwd=folder,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
    except OSError as error:
        raise Invalid(
            f"{problem} git cannot be run ({error.strerror}). Install Git, which knows the files "
            "that must not be sent."
        ) from None

    if done.returncode != 0 and not (may_say_no and done.returncode == 1):
        said = visible(" ".join(os.fsdecode(done.stderr).split()).removeprefix("fatal: "))
        raise Invalid(f"{problem} git fails: {sentence(said)} Make 'git status' work there.")
    return done
