"""Tests for the volumes and the temporary paths of ``waypost deploy``."""

import shutil
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job, service, worker
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

WEB = service("web", volumes=["storage"])
MAIL = worker("mail", volumes=["storage"])


def volume(fleet: Fleet, name: str = "storage") -> Path:
    return fleet.m1.root / "var/lib/waypost-volumes/shop" / name


def user_of(fleet: Fleet, program: str) -> str:
    (user,) = fleet.m1.values(f"shop-{program}@*-1.service", "User")
    return user


def ship(folder: Path, path: str) -> None:
    (folder / path).parent.mkdir(parents=True, exist_ok=True)
    (folder / path).write_text("shipped")


def warnings_of(fleet: Fleet) -> str:
    return " ".join(line for line in fleet.output if line.startswith("Warning:"))


def test_volume_outlives_a_release_with_a_canary(fleet: Fleet) -> None:
    fleet.install("r1", WEB)
    (volume(fleet) / "upload").touch()

    fleet.install("r2", WEB)

    assert fleet.events[:2] == ["start web r2 m1", "stop web r1 m1"]
    assert fleet.registry.requests["prepare"] == [["web"]]
    assert fleet.m1.values("shop-web@*", "BindPaths") == [
        "/m1/var/lib/waypost-volumes/shop/storage:/srv/r2/storage"
    ]
    assert (volume(fleet) / "upload").exists()
    assert not warnings_of(fleet)


def test_only_linked_programs_have_one_user(fleet: Fleet) -> None:
    both = worker("report", volumes=["storage", "exports"])
    others = worker("mail", volumes=["exports"]) + service("db", volumes=["rows"]) + service("api")

    fleet.install("r1", WEB + both + others)

    assert user_of(fleet, "web") == user_of(fleet, "report") == user_of(fleet, "mail")
    assert len({user_of(fleet, name) for name in ("web", "db", "api")}) == 3


def test_user_stays_when_programs_and_volumes_come_and_go(fleet: Fleet) -> None:
    fleet.install("r1", WEB)
    user = user_of(fleet, "web")

    fleet.install("r2", worker("mail", volumes=["archive", "storage"]) + service("web"))
    assert user_of(fleet, "mail") == fleet.m1.owner_of(volume(fleet, "archive")) == user
    assert user_of(fleet, "web") == "shop-web"

    assert fleet.deploy("r1", leaves="mail")
    assert user_of(fleet, "web") == fleet.m1.owner_of(volume(fleet)) == user


def test_new_user_does_not_take_the_cache_of_the_old_version(fleet: Fleet) -> None:
    fleet.install("r1", WEB)

    assert fleet.m1.values("shop-web@*", "CacheDirectory") == [f"{user_of(fleet, 'web')}/shop-web"]


def test_linking_volumes_of_two_users_needs_a_chown(fleet: Fleet) -> None:
    mail = worker("mail", volumes=["storage"], version="1")
    fleet.install("r1", service("web", volumes=["exports"]) + mail)
    user = user_of(fleet, "web")
    fleet.release("r2", service("web", volumes=["exports", "storage"]) + mail)

    with pytest.raises(Invalid, match=f"chown -hR {user}: .*/shop/storage'"):
        fleet.deploy("r2")

    fleet.m1.run("chown", f"{user}:", str(volume(fleet)))
    assert fleet.deploy("r2")
    assert user_of(fleet, "mail") == user


def test_restored_volume_never_chooses_the_user(fleet: Fleet) -> None:
    fleet.install("r1", WEB)
    user = user_of(fleet, "web")
    other = service("api", volumes=["rows"])
    fleet.install("r2", service("web", volumes=["archive", "storage"]) + other)
    for name in "archive", "storage":
        fleet.m1.run("chown", f"{user_of(fleet, 'api')}:", str(volume(fleet, name)))

    assert fleet.deploy("r2")

    assert user_of(fleet, "web") == fleet.m1.owner_of(volume(fleet)) == user


def test_new_volume_has_the_files_of_the_release(fleet: Fleet) -> None:
    folder = fleet.release("r1", WEB)
    ship(folder, "storage/logos/default")
    (folder / "storage/logos").chmod(0o2555)
    (folder / "storage/link").symlink_to("/etc/passwd")

    assert fleet.deploy("r1")

    assert (volume(fleet) / "logos/default").read_text() == "shipped"
    assert (volume(fleet) / "logos").stat().st_mode & 0o7777 == 0o755
    assert (volume(fleet) / "link").is_symlink()


def test_private_files_are_left_out_and_named(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = fleet.release("r1", service("web", volumes=["storage"], temporary=["tmp"]))
    for path in "storage/key", "storage/logo", "tmp/key":
        ship(folder, path)
        (folder / path).chmod(0o600 if path.endswith("key") else 0o644)

    assert fleet.deploy("r1")

    assert [file.name for file in volume(fleet).iterdir()] == ["logo"]
    assert not list(fleet.m1.private.glob("temporary/*/tmp/*"))
    errors = capsys.readouterr().err
    assert "do not get storage/key, tmp/key, which" in errors
    assert "hides" not in errors


def test_hidden_file_of_a_later_release_is_named(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.install("r1", WEB)
    folder = fleet.release("r2", WEB)
    ship(folder, "storage/.keep")
    ship(folder, "storage/logo")

    assert fleet.deploy("r2")

    assert "hides the release's storage/logo" in capsys.readouterr().err


def test_mount_points_do_not_change_the_release(fleet: Fleet) -> None:
    fleet.install("r1", service("web", volumes=["public/system"], temporary=["tmp"]))
    assert (fleet.folder / "srv/r1/public/system").is_dir()

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]


def test_volume_is_not_inside_an_earlier_one(fleet: Fleet, tmp_path: Path) -> None:
    fleet.install("r1", WEB)
    (volume(fleet) / "inner").symlink_to(tmp_path)

    fleet.install("r2", service("web", volumes=["storage/inner"]))

    assert fleet.m1.owner_of(tmp_path) == "root"
    assert not volume(fleet, "storage+inner").is_symlink()


def test_temporary_folder_ends_with_its_replica(fleet: Fleet) -> None:
    temporary = fleet.m1.private / "temporary"
    folder = fleet.release("r1", service("web", temporary=["tmp"], replicas=2))
    ship(folder, "tmp/pids/.keep")
    assert fleet.deploy("r1")

    first, second = temporary.glob("*/tmp")
    assert (second / "pids").is_dir()
    assert fleet.m1.owner_of(first) == user_of(fleet, "web") == "shop-web"
    (first / "link").symlink_to(folder)

    fleet.release("r2", service("web", temporary=["tmp"]), web="crash")
    assert not fleet.deploy("r2")
    assert set(temporary.glob("*/tmp")) == {first, second}

    fleet.install("r3", service("api"))
    assert not list(temporary.iterdir())
    assert (folder / "tmp/pids/.keep").exists()


@pytest.mark.parametrize(
    "path", ["", ".", "/etc", "../x", "a/../..", "a/", "a b", "a:b", "$X", "%h"]
)
def test_path_must_be_plain(fleet: Fleet, path: str) -> None:
    fleet.release("r1", service("web", temporary=[path]))

    with pytest.raises(Invalid, match=r"temporary: .* is not a plain path"):
        fleet.deploy("r1")


@pytest.mark.parametrize(
    "text",
    [
        service("web", volumes=["tmp/storage"], temporary=["tmp"]),
        service("web", volumes=["a", "a"]),
        WEB + worker("mail", volumes=["storage/mail"]),
    ],
    ids=["nested", "repeated", "two programs"],
)
def test_paths_must_not_overlap(fleet: Fleet, text: str) -> None:
    fleet.release("r1", text)

    with pytest.raises(Invalid, match="overlaps with"):
        fleet.deploy("r1")


@pytest.mark.parametrize("path", ["link", "link/new", "services.toml"])
def test_path_must_not_lead_through_a_link_or_a_file(fleet: Fleet, path: str) -> None:
    folder = fleet.release("r1", service("web", volumes=[path]))
    (folder / "link").symlink_to(fleet.folder)

    with pytest.raises(Invalid, match="is a link or a file"):
        fleet.deploy("r1")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (WEB, service("web", "m2", volumes=["storage"])),
        (WEB + MAIL, service("web", "m2", volumes=["storage"]) + MAIL),
        (WEB, MAIL.replace("storage", "other")),
    ],
    ids=["moved", "moved away from a worker", "removed"],
)
def test_volume_is_left_only_with_the_option(fleet: Fleet, before: str, after: str) -> None:
    fleet.install("r1", before)
    fleet.release("r2", after)

    with pytest.raises(Invalid, match=r"web has the volume storage on m1.*--leave-data web"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves="web")
    assert fleet.deploy("r2")
    assert volume(fleet).is_dir()


def test_program_can_end_while_another_keeps_the_volume(fleet: Fleet) -> None:
    fleet.install("r1", WEB + MAIL)

    fleet.install("r2", WEB)


def test_missing_volume_is_created_only_with_the_option(fleet: Fleet) -> None:
    fleet.install("r1", WEB)
    shutil.rmtree(volume(fleet))

    with pytest.raises(Invalid, match=r"m1: web had its volume storage in .*--leave-data web"):
        fleet.deploy("r1")

    assert fleet.deploy("r1", leaves="web")
    assert volume(fleet).is_dir()


def test_rollback_to_a_release_without_the_volume_only_warns(fleet: Fleet) -> None:
    fleet.install("r1", service("web"))
    fleet.install("r2", WEB)

    assert fleet.deploy("r1")

    assert "Its files stay in /var/lib/waypost-volumes/shop/storage." in warnings_of(fleet)


@pytest.mark.parametrize("name", ["web", "mail"])
def test_volume_on_several_machines_gets_a_warning(fleet: Fleet, name: str) -> None:
    spread = service("web", "all", volumes=["storage"])
    apart = WEB + worker("mail", "m2", volumes=["storage"])

    fleet.install("r1", spread if name == "web" else apart)

    assert "storage is a separate folder on each of m1, m2" in warnings_of(fleet)


def test_failure_on_the_read_only_release_names_the_keys(fleet: Fleet) -> None:
    fleet.journal = ["Read-only file system @ dir_s_mkdir - /srv/r1/tmp (Errno::EROFS)"]
    fleet.release("r1", service("web"), web="crash")

    assert not fleet.deploy("r1")

    assert any('volumes = ["storage"] or temporary' in line for line in fleet.output)


def temporary_folders(fleet: Fleet) -> list[Path]:
    return list(fleet.m1.root.glob("var/lib/waypost-deploy/shop/temporary/*"))


def test_restart_keeps_the_volume_and_replaces_the_temporary_folder(fleet: Fleet) -> None:
    fleet.install("r1", service("web", volumes=["storage"], temporary=["tmp"]))
    (volume(fleet) / "upload").touch()

    assert fleet.deploy("r1", restart="web")

    [folder] = temporary_folders(fleet)
    assert ".restart1-" in folder.name
    assert (volume(fleet) / "upload").exists()


def test_removal_keeps_only_the_volume(fleet: Fleet) -> None:
    fleet.install("r1", service("web", volumes=["storage"], temporary=["tmp"]))

    assert fleet.deploy("r1", remove=True)

    assert volume(fleet).is_dir()
    assert not temporary_folders(fleet)


def test_removal_deletes_the_temporary_folder_of_an_interrupted_job(fleet: Fleet) -> None:
    fleet.release("r1", job("migrate", temporary=["tmp"]), migrate="slow")
    fleet.after["start migrate r1 m1"] = fleet.kill
    assert not fleet.deploy("r1")
    assert temporary_folders(fleet)

    assert fleet.deploy("r1", remove=True)

    assert not temporary_folders(fleet)


@pytest.mark.parametrize("key", ["volumes", "temporary"])
def test_secrets_are_not_copied_into_a_writable_path(fleet: Fleet, key: str) -> None:
    folder = fleet.release("r1", f'services.web.run.{key} = ["shared"]\n' + service("web"))
    ship(folder, "shared/secrets")
    (folder / ".env.staging").symlink_to("shared/secrets")

    with pytest.raises(Invalid, match=r"\.env\.staging is a link into shared"):
        fleet.deploy("r1")


@pytest.mark.parametrize("volumes", [[], ["storage/uploads"]])
def test_dropping_a_volume_with_files_needs_consent(fleet: Fleet, volumes: list[str]) -> None:
    fleet.install("r1", service("web", volumes=["storage"]))
    uploads = fleet.m1.root / "var/lib/waypost-volumes/shop/storage/uploads"
    uploads.mkdir()
    (uploads / ".keep").touch()
    fleet.release("r2", service("web", volumes=volumes))
    assert fleet.deploy("r2", is_dry=True)

    (uploads / "photo").touch()
    with pytest.raises(Invalid, match=r"would lose the files of its volume storage.*-data web"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves="web")
    assert fleet.deploy("r2")
