"""Which files of a project make up a release, with the real Git."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from waypost._apps.deploy.planning.safeguards import check_origin
from waypost._apps.deploy.shipping import selection
from waypost._apps.deploy.shipping.selection import File, Selection, origin_of, select
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost.errors import Invalid, Rejected

MAIN = "services.toml"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    umask = os.umask(0o022)
    write(tmp_path / "outer/shop", MAIN, "app.py")
    yield tmp_path / "outer/shop"
    os.umask(umask)


def write(folder: Path, *names: str, text: str = "x", mode: int = 0o644) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(mode)


def git(folder: Path, *arguments: str, check: bool = True) -> str:
    settings = "user.name=test", "user.email=test@example.com", "protocol.file.allow=always"
    command = ["git", *(word for setting in settings for word in ("-c", setting)), *arguments]
    done = subprocess.run(command, cwd=folder, check=check, capture_output=True, text=True)
    return done.stdout.strip()


def commit(folder: Path) -> str:
    git(folder, "init", "-q")
    git(folder, "add", "-A")
    git(folder, "commit", "-qm", "Change")
    return git(folder, "rev-parse", "--short", "HEAD")


def chosen(folder: Path, *include: str, env_file: Path | None = None) -> Selection:
    return select(folder, include, env_file, lambda _: None)


def names(selected: Selection) -> set[str]:
    """Return the paths besides those of the fixture, which must be there."""
    paths = {os.fsdecode(file.path) for file in selected.files}
    assert {MAIN, "app.py"} <= paths
    return paths - {MAIN, "app.py"}


def test_git_decides_and_the_lines_say_what_was_sent_and_left_out(project: Path) -> None:
    write(project, ".gitignore", text="*.log\n")
    write(project, ".env.example", "web/node_modules/patched.js", "deleted")
    write(project, "tracked.key", mode=0o600)
    head = commit(project)
    assert chosen(project).lines() == [f"The release has 7 files (12 B) from commit {head}."]

    (project / "deleted").unlink()
    write(project, "a.log", "new.py", ".env", "a/.env.local", "a/prod.env", "a/.venv/b/c")
    write(project, "id_rsa", mode=0o600)
    selected = chosen(project)

    tracked = {".gitignore", ".env.example", "web/node_modules/patched.js", "tracked.key"}
    assert names(selected) == tracked | {"new.py"}
    assert selected.lines() == [
        f"The release has 7 files (12 B) from commit {head} with changes.",
        "Sent although untracked: new.py",
        "Left out by name: .env, a/.env.local, a/.venv/, a/prod.env",
        "Left out as readable only by the owner: id_rsa",
    ]


@pytest.mark.parametrize("has_git", [False, True])
def test_secrets_libraries_and_special_files_stay_at_any_depth(
    project: Path, has_git: bool
) -> None:
    if has_git:
        git(project, "init", "-q")
    write(project, "a/b/.env", "a/.ENV", "a/node_modules/b/c", ".env/bin/python", "keys/deep/key")
    write(project, ".waypost/db/rows", "a/__pycache__/b.pyc", "a/environment", "a/.envrc")
    write(project, "a/b/key", mode=0o600)
    (project / "keys").chmod(0o700)
    (project / "empty").mkdir()
    os.mkfifo(project / "pipe")
    project.chmod(0o700)

    selected = chosen(project)
    assert names(selected) == {"a/environment", "a/.envrc"}
    assert selected.commit == ""


def test_digest_depends_only_on_paths_kinds_and_contents(project: Path, tmp_path: Path) -> None:
    large = "abc" * 1_000_000
    write(project, "run", text=large, mode=0o755)
    write(project, "empty", text="")
    (project / "link").symlink_to("run")
    first = chosen(project)
    assert first.files[1:4] == [
        File(b"empty", "file", hashlib.sha256().digest(), 0),
        File(b"link", "link", hashlib.sha256(b"link to run").digest(), 3),
        File(b"run", "executable", hashlib.sha256(large.encode()).digest(), len(large)),
    ]

    copy = shutil.copytree(project, tmp_path / "copy", symlinks=True)
    commit(copy)
    assert chosen(copy).digest == first.digest

    digests = {first.digest}
    (copy / "run").chmod(0o644)
    digests.add(chosen(copy).digest)
    (copy / "empty").rename(copy / "empty2")
    digests.add(chosen(copy).digest)
    write(copy, "app.py", text="y")
    assert len(digests | {chosen(copy).digest}) == 4


def test_odd_names_are_sent_and_printed_safely(project: Path) -> None:
    odd = {"a b", "a\nb", "-rf", "a\tb", "\x1b[2J", ":(glob)*", "é"}
    if os.uname().sysname == "Linux":
        odd.add(os.fsdecode(b"\xff"))
    git(project, "init", "-q")
    write(project, *odd)

    assert names(chosen(project)) == odd
    assert all(line.isprintable() for line in chosen(project).lines())
    commit(project)
    assert names(chosen(project)) == odd


def test_long_lists_are_cut_and_start_with_the_outermost_files(project: Path) -> None:
    commit(project)
    write(project, "z.sql", *(f"a/{number}" for number in range(30)))
    line = chosen(project).lines()[1]
    assert line.startswith("Sent although untracked: z.sql, a/0, ")
    assert line.endswith(" and 11 more")


def test_project_in_a_monorepo_or_a_worktree_is_judged_alone(project: Path, tmp_path: Path) -> None:
    write(project.parent, ".gitignore", text="*.log\n")
    write(project.parent, "other/file")
    head = commit(project.parent)
    write(project.parent, "other/file", "other/new", "shop/a.log", text="y")
    assert (names(chosen(project)), chosen(project).commit) == (set(), head)

    git(project, "worktree", "add", "-q", str(tmp_path / "tree"))
    write(tmp_path / "tree", MAIN, "app.py")
    assert names(chosen(tmp_path / "tree/shop")) == set()
    assert ".git" not in names(chosen(tmp_path / "tree"))

    write(project, "app.py", text="y")
    assert chosen(project).commit == f"{head} with changes"


def test_submodule_is_sent_if_it_is_checked_out(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / "library", ".gitignore", text="*.log\n")
    commit(tmp_path / "library")
    git(project, "init", "-q")
    git(project, "submodule", "add", "-q", str(tmp_path / "library"), "lib")
    head = commit(project)
    write(project, "lib/a.log", "lib/.env")

    with monkeypatch.context() as hook:
        hook.setenv("GIT_DIR", str(project / ".git"))
        assert names(chosen(project)) == {".gitmodules", "lib/.gitignore"}
        assert chosen(project).commit == head

    git(project / "lib", "commit", "-qm", "Later", "--allow-empty")
    assert chosen(project).commit == f"{head} with changes"
    assert "Submodules that are not at the recorded commit: lib" in chosen(project).lines()

    git(project, "submodule", "deinit", "-f", "lib")
    with pytest.raises(Invalid, match=r"submodule lib is not checked out.* --init"):
        chosen(project)


@pytest.mark.parametrize("has_git", [False, True])
def test_nested_repository_keeps_its_ignored_files(project: Path, has_git: bool) -> None:
    if has_git:
        commit(project)
    write(project, "api/.gitignore", ".venv/src/.gitignore", text="*.log\n")
    commit(project / "api")
    commit(project / ".venv/src")
    write(project, "api/a.log", "api/new")
    assert names(chosen(project)) == {"api/.gitignore", "api/new"}


def test_merge_conflict_is_refused(project: Path) -> None:
    first = commit(project)
    write(project, "app.py", text="ours")
    second = commit(project)
    git(project, "checkout", "-q", first)
    write(project, "app.py", text="theirs")
    commit(project)
    git(project, "merge", second, check=False)
    with pytest.raises(Invalid, match=r"app\.py has a merge conflict"):
        chosen(project)


def test_sparse_checkout_is_refused_only_if_it_lacks_part_of_the_project(project: Path) -> None:
    write(project.parent, "other/file", "shop/a/file", "shop/b/file")
    commit(project.parent)
    git(project.parent, "sparse-checkout", "set", "--cone", "shop")
    assert names(chosen(project)) == {"a/file", "b/file"}

    git(project.parent, "sparse-checkout", "set", "--cone", "shop/a")
    with pytest.raises(Invalid, match="b/file is not checked out"):
        chosen(project)


def test_lfs_pointer_is_refused(project: Path) -> None:
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'ab' * 32}\nsize 9\n"
    write(project.parent, ".gitattributes", text="*.png filter=lfs -text\n")
    write(project, "static/logo.png", "sample.txt", text=pointer)
    commit(project.parent)
    with pytest.raises(Invalid, match=r"static/logo.png is only a Git LFS pointer.*git lfs pull"):
        chosen(project)

    write(project, "static/logo.png", text="the image")
    assert names(chosen(project)) == {"static/logo.png", "sample.txt"}


@pytest.mark.parametrize("flag", ["--skip-worktree", "--assume-unchanged"])
def test_hidden_edit_is_a_change(project: Path, flag: str) -> None:
    write(project, ".gitattributes", text="app.py text eol=crlf\n")
    write(project, "app.py", text="x\r\n")
    (project / "link").symlink_to("app.py")
    head = commit(project.parent)
    git(project, "update-index", flag, "app.py", "link")
    assert chosen(project).commit == head

    write(project, "app.py", text="DEBUG = True\r\n")
    assert chosen(project).commit == f"{head} with changes"

    write(project, "app.py", text="x\r\n")
    (project / "link").unlink()
    (project / "link").symlink_to(MAIN)
    assert chosen(project).commit == f"{head} with changes"


def test_checkout_of_another_user_shows_the_message_of_git(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(project)
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    for read in origin_of, chosen:
        with pytest.raises(Invalid, match=r"git fails: .*safe\.directory"):
            read(project)


def test_surrounding_repository_lends_no_commit_and_no_origin(project: Path) -> None:
    git(project.parent, "init", "-q")
    git(project.parent, "commit", "-qm", "Start", "--allow-empty")
    git(project.parent, "remote", "add", "origin", "git@example.com:me/dotfiles")
    assert (chosen(project).commit, origin_of(project)) == ("", "")

    write(project.parent, ".gitignore", text="*\n")
    assert names(chosen(project)) == set()
    assert "Git ignores the whole folder" in chosen(project).lines()[1]

    write(project, ".gitignore", text="secrets.json\n")
    with pytest.raises(Invalid, match="git init"):
        chosen(project)


def test_missing_or_failing_git_is_an_error(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(project, ".git", text="gitdir: /nonexistent\n")
    with pytest.raises(Invalid, match=r"git fails: .*nonexistent"):
        chosen(project)

    monkeypatch.setenv("PATH", str(project))
    with pytest.raises(Invalid, match="Install Git"):
        chosen(project)

    (project / ".git").unlink()
    assert names(chosen(project)) == set()


def test_nothing_is_read_through_a_folder_that_became_a_link(project: Path) -> None:
    write(project, "conf/deep/key", "was_file")
    write(project, ".gitignore", text="conf\n")
    git(project, "init", "-q")
    git(project, "add", "-f", ".")
    (project / "conf").rename(project.parent / "conf")
    (project / "conf").symlink_to("../conf")
    (project / "was_file").unlink()
    write(project, "was_file/inner")

    assert names(chosen(project)) == {".gitignore", "was_file/inner"}
    with pytest.raises(Invalid, match="conf/deep is behind a link"):
        chosen(project, "conf/deep")


@pytest.mark.parametrize(
    "links",
    [
        {"b": "/etc/hosts"},
        {"b": "../shop/app.py"},
        {"a": ".", "b": "a/.."},
        {"a/c/up": "../..", "b": "a/c/up/../x"},
        {"b": "missing/../.."},
        {"b": "c", "c": "b"},
    ],
)
def test_link_that_leaves_the_release_is_refused(project: Path, links: dict[str, str]) -> None:
    git(project, "init", "-q")
    for name, target in links.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).symlink_to(target)
    with pytest.raises(Invalid, match=r"The link b -> .* or add it to \.gitignore"):
        chosen(project)


def test_links_inside_may_dangle_unless_they_are_named(project: Path) -> None:
    write(project, "a/b/file", "node_modules/built/file")
    (project / "a/b/up").symlink_to("../../app.py")
    (project / "static").symlink_to("node_modules/built")
    assert names(chosen(project)) == {"a/b/file", "a/b/up", "static"}

    with pytest.raises(Invalid, match="Add node_modules/built to include"):
        chosen(project, "static")
    assert "node_modules/built/file" in names(chosen(project, "static", "node_modules/built"))


def test_included_virtual_environment_is_refused_with_the_fix(project: Path) -> None:
    write(project, ".venv/bin/tool")
    (project / ".venv/bin/python").symlink_to("/usr/bin/python3")
    with pytest.raises(Invalid, match="install them with 'build'"):
        chosen(project, ".venv")


def test_env_file_is_never_sent_under_any_name(project: Path) -> None:
    write(project, "secrets")
    (project / "current").symlink_to("secrets")
    (project / "alias").hardlink_to(project / "secrets")
    commit(project)

    selected = chosen(project, "secrets", env_file=project / "current")
    assert names(selected) == set()
    assert selected.lines()[1:] == ["Left out as the --env-file: alias, current, secrets"]

    os.mkfifo(project / "pipe")  # Opening it would block.
    assert "pipe" not in names(chosen(project, env_file=project / "pipe"))


def test_included_folder_has_its_libraries_but_only_named_secrets(project: Path) -> None:
    write(project, ".gitignore", text="dist\n")
    head = commit(project)
    write(project, "dist/a.js", "dist/node_modules/b.js", "dist/.env", "dist/.git/config")
    write(project, "dist/key", mode=0o600)

    built = {".gitignore", "dist/a.js", "dist/node_modules/b.js"}
    assert names(chosen(project, "dist")) == built
    assert chosen(project, "dist").notes == (
        "Left out by name: dist/.env",
        "Left out as readable only by the owner: dist/key",
    )

    selected = chosen(project, "dist/key", "dist", "dist/.env")
    assert names(selected) == built | {"dist/.env", "dist/key"}
    assert (selected.notes, selected.commit) == ((), head)

    (project / "dist").chmod(0o700)
    assert names(chosen(project, "dist")) == built | {"dist/key"}


def test_include_that_yields_nothing_is_refused(project: Path) -> None:
    with pytest.raises(Invalid, match=r"include: dist does not exist\. Build it first"):
        chosen(project, "dist")
    with pytest.raises(Invalid, match="no wildcards"):
        chosen(project, "*.js")

    (project / "dist").mkdir()
    with pytest.raises(Invalid, match="dist has no files"):
        chosen(project, "dist")

    write(project, "dist/key", mode=0o600)
    with pytest.raises(Invalid, match=r"only files that may be secrets \(dist/key\)"):
        chosen(project, "dist")


def test_main_file_is_sent_even_if_private_and_ignored(project: Path) -> None:
    write(project, MAIN, mode=0o600)
    assert (names(chosen(project)), chosen(project).notes) == (set(), ())

    write(project, ".gitignore", text=MAIN)
    commit(project)
    assert names(chosen(project)) == {".gitignore"}


def test_project_of_only_private_files_is_refused_with_the_cause(project: Path) -> None:
    write(project, MAIN, "app.py", mode=0o600)
    with pytest.raises(Invalid, match="umask 077"):
        chosen(project)

    assert names(chosen(project, "app.py")) == set()
    commit(project)
    assert names(chosen(project)) == set()


def test_long_step_shows_progress(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "_PROGRESS_S", 0)
    lines = list[str]()
    select(project, (), None, lines.append)
    assert "Read 1 of the project's files (2 B) so far." in lines


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("git@example.com:team/shop.git", "shop"),
        ("git@example.com:shop", "shop"),
        ("https://me:secret@example.com/team/shop.git/", "shop"),
        ("https://example.com/shop.git?token=a/secret", "shop"),
        ("https://me:secret@example.com", ""),
        ("/srv/shop/.git", "shop"),
    ],
)
def test_origin_is_the_last_part_without_credentials(project: Path, url: str, name: str) -> None:
    assert origin_of(project) == ""
    git(project, "init", "-q")
    assert origin_of(project) == "/"
    git(project, "remote", "add", "origin", url)
    assert origin_of(project) == f"{name}/"


@pytest.mark.parametrize("has_remote", [False, True])
def test_project_is_its_repository_and_its_folder(project: Path, *, has_remote: bool) -> None:
    root = project.parent
    write(root / "apps/blog", MAIN)
    commit(root)
    if has_remote:
        git(root, "remote", "add", "origin", "git@example.com:team/mono")
    git(root, "worktree", "add", "-q", "../other")
    write(root / "untracked", MAIN)
    record = ApplicationRecord(source="shop", origin=origin_of(project))

    check_origin(record, origin_of(root / "../other/shop"))
    for other in root, root / "apps/blog", root / "untracked":
        with pytest.raises(Rejected, match="--same-application"):
            check_origin(record, origin_of(other))
    with pytest.raises(Rejected, match=r"folder \. of its repository, but .* in the folder shop"):
        check_origin(ApplicationRecord(source="shop", origin=origin_of(root)), record.origin)

    # The record of 1.1.0 has no folder.
    check_origin(ApplicationRecord(source="shop", origin="mono" * has_remote), record.origin)


@pytest.mark.parametrize("has_git", [False, True])
def test_copies_of_secrets_stay_behind(project: Path, *, has_git: bool) -> None:
    if has_git:
        commit(project)
    copies = [
        *("production.env~", ".production.env.swp", "#.env#", "old/Staging.env.bak", ".env-old"),
        *("old/keys.txt", "keys.txt2", "prod.bak", "dist/.env~"),
    ]
    others = {"products.py", "app.environment.ts", "prod/a.py", "dist/node_modules/process.env.js"}
    write(project, "keys.txt", *copies, *others)

    # The file of an earlier deploy may be gone, while its backup is not.
    selected = select(project, ["dist"], project / "keys.txt", print, [project / "gone/prod"])

    assert names(selected) == others
    [left_out] = [line for line in selected.notes if line.startswith("Left out by name: ")]
    assert set(left_out.partition(": ")[2].split(", ")) == set(copies)


def test_name_of_a_pipe_keeps_no_file_behind(project: Path) -> None:
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        write(project, f"chunk-{reader}.js")
        assert names(chosen(project, env_file=Path(f"/dev/fd/{reader}"))) == {f"chunk-{reader}.js"}
