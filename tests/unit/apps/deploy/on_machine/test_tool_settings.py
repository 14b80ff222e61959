"""The variables that a program gets for common tools, and Java's home folder."""

from pathlib import Path

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, service, worker


def variables_of(fleet: Fleet, program: str) -> dict[str, str]:
    lines = fleet.m1.values(f"shop-{program}@*", "Environment")
    return dict(line.split("=", 1) for line in lines)


def java_home_of(fleet: Fleet, program: str) -> str:
    variables = variables_of(fleet, program)
    option = variables.get("JAVA_TOOL_OPTIONS", "")
    return option.removeprefix("-Duser.home=") or fleet.m1.users[variables["USER"]][1]


def write_cache(fleet: Fleet, program: str, name: str) -> None:
    folder = Path(fleet.m1.root, f"var/cache/shop-{program}")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).touch()


def test_javas_home_is_the_programs_home(fleet: Fleet) -> None:
    sharing = service("web", volumes=["files"]) + worker("mail", volumes=["files"])
    fleet.install("r1", service("api") + database() + sharing)

    for program in "api", "db", "web", "mail":
        assert java_home_of(fleet, program) == variables_of(fleet, program)["HOME"]
    assert variables_of(fleet, "api")["UV_NO_SYNC"] == "1"


def test_javas_home_does_not_compete_with_the_programs_options(fleet: Fleet) -> None:
    options = {"env.JAVA_TOOL_OPTIONS": "-Xmx64m"}
    fleet.install("r1", worker("mail", volumes=["files"], **options))

    variables = variables_of(fleet, "mail")
    assert variables["JDK_JAVA_OPTIONS"] == f"-Duser.home={variables['HOME']}"


def test_javas_home_moves_only_if_that_leaves_no_file_behind(fleet: Fleet) -> None:
    fleet.install("r1", worker("empty") + worker("full"))
    write_cache(fleet, "empty", "members-1.json")
    write_cache(fleet, "full", ".java")

    for release in "r2", "r3":
        fleet.install(release, worker("empty", data=True) + worker("full", data=True))
        assert java_home_of(fleet, "empty").endswith("/var/lib/shop-empty")
        assert java_home_of(fleet, "full").endswith("/var/cache/shop-full")
        write_cache(fleet, "empty", "later")
