"""The key ``extends``, which gives a program some values of another one."""

from pathlib import Path

import pytest

from waypost._apps.file.environments import in_environment, program_in
from waypost._apps.file.files import configuration_in, read_program
from waypost._apps.file.local_programs import on_this_machine
from waypost._apps.file.order import prerequisites
from waypost._apps.file.program_checks import checked_program
from waypost._apps.file.programs import FileProgram
from waypost._base.protocol.access.identities import Grants
from waypost.errors import Invalid

WEB = """
[services.web.run]
command = "web"
directory = "site"
env = { SECRET = "$SECRET", MODE = "web", LABEL = "shop-$MODE" }
upstreams = { DB_HOST = "db.waypost", DB_PORT = 5432, 9000 = "orders" }
calls = ["carts"]
keys = ["shop/"]
keys_read = ["flags/"]
"""
MAIL = '[workers.mail]\nextends = "web"\ncommand = "mail"\n'


def programs_in(text: str) -> dict[str, FileProgram]:
    return configuration_in(Path("a.toml"), text).programs


def saved(folder: Path, text: str, name: str = "mail") -> FileProgram:
    (folder / "site").mkdir(exist_ok=True)
    (folder / "services.toml").write_text(text)
    return read_program(folder / "services.toml", name)


@pytest.mark.parametrize("heading", ["workers.mail", "jobs.mail", "services.mail.run"])
@pytest.mark.parametrize(
    "others", ['replicas = 0\nmachines = ["a"]\nmemory = "1G"\nversion = "1"', 'only = "up"']
)
def test_table_equals_one_that_repeats_the_values(heading: str, others: str) -> None:
    start = f'{WEB}{others}\n[{heading}]\ncommand = "mail"\n'
    extending = """
        extends = "web"
        env = { MODE = "mail", QUEUE = "q" }
        upstreams = { DB_HOST = "other.waypost" }
        calls = ["smtp", "carts"]
    """
    repeating = """
        directory = "site"
        env = { SECRET = "$SECRET", MODE = "mail", LABEL = "shop-$MODE", QUEUE = "q" }
        upstreams = { DB_HOST = "other.waypost", DB_PORT = 5432 }
        calls = ["carts", "smtp"]
        keys = ["shop/"]
        keys_read = ["flags/"]
    """

    # Unlike the tables themselves, their texts also differ if the entries have another order.
    tables = [repr(programs_in(start + end)["mail"].table) for end in (extending, repeating)]
    assert tables[0] == tables[1]


def test_chain_passes_on_everything_but_the_lock_of_a_singleton() -> None:
    last = '[jobs.last]\nextends = "mail"\ncommand = "x"\ndirectory = "."\n'
    configuration = configuration_in(Path("a.toml"), f"{last}{WEB}{MAIL}singleton = true")

    grants = in_environment(configuration, "staging").entries["identities", "staging.last"].entry
    assert isinstance(grants, Grants)
    assert set(grants.calls) == {"staging/db", "staging/carts"}
    assert (grants.keys, grants.keys_read) == (("shop/*",), ("flags/*",))
    assert configuration.programs["last"].table.directory == "."
    assert not configuration.programs["last"].is_singleton


def test_own_and_inherited_variables_can_use_each_other(tmp_path: Path) -> None:
    own = 'env = { QUEUE = "q", MODE = "$QUEUE-$SECRET", TITLE = "$LABEL!" }'
    environment = {"SECRET": "s"}
    program = on_this_machine(saved(tmp_path, WEB + MAIL + own), environment)

    assert program.expanded_env(environment)["TITLE"] == "shop-q-s!"
    assert program.directory == tmp_path / "site"


def test_own_entry_replaces_one_in_the_other_table() -> None:
    own = 'env = { DB_HOST = "localhost", DB_PORT = 1 }\nupstreams = { MODE = "http://a.waypost" }'
    table = programs_in(WEB + MAIL + own)["mail"].table

    assert list(table.upstreams) == ["MODE"]
    assert list(table.env) == ["SECRET", "LABEL", "DB_HOST", "DB_PORT"]


def test_program_gets_its_environments_secrets_and_only_those_that_it_inherits(
    tmp_path: Path,
) -> None:
    (tmp_path / ".env").write_text("SECRET=production\nADMIN=production\n")
    (tmp_path / ".env.staging").write_text("SECRET=staging\nADMIN=staging\n")
    text = WEB.replace('command = "web"', 'command = "web $ADMIN"') + MAIL

    staging = program_in(saved(tmp_path, text), "staging")
    assert on_this_machine(staging, {}).from_env_file == {"SECRET": "staging"}

    replacing = saved(tmp_path, text + 'env = { SECRET = "" }')
    assert on_this_machine(replacing, {}).from_env_file == {}


def test_inherited_calls_order_the_start_without_a_cycle() -> None:
    programs = programs_in("""
        [services.db.run]
        command = "db"
        [services.web.run]
        command = "web"
        calls = ["db", "api"]
        after = ["migrate"]
        [services.api.run]
        extends = "web"
        command = "api"
        after = ["migrate"]
        [jobs.migrate]
        extends = "web"
        command = "migrate"
    """)

    waits_for = prerequisites(programs, {})
    assert waits_for["migrate"] == {"db"}
    assert waits_for["api"] == {"db", "migrate"}


def test_inherited_port_is_the_programs_own(tmp_path: Path) -> None:
    text = f"""
        [services.web.run]
        command = "web"
        port = 8000
        env = {{ URL = "http://localhost:$PORT" }}
        [services.admin.run]
        extends = "web"
        command = "admin"
        {MAIL}
    """
    admin = on_this_machine(saved(tmp_path, text, "admin"), {"PORT": "1"})
    assert admin.expanded_env({"PORT": "1"}) == {"URL": "http://localhost:1"}

    message = "services.web.run.env.URL, which mail inherits: Only a service has a .PORT. Give mail"
    with pytest.raises(Invalid, match=message):
        checked_program(saved(tmp_path, text), {}, {})


def test_error_on_a_machine_names_the_first_table_of_a_chain(tmp_path: Path) -> None:
    last = '[jobs.last]\nextends = "mail"\ncommand = "x"\n'
    program = saved(tmp_path, WEB.replace('"site"', '"gone"') + MAIL + last, "last")

    with pytest.raises(Invalid, match=r"services\.web\.run\.directory, which last inherits: "):
        on_this_machine(program, {})


def chain(length: int) -> str:
    return "".join(f'[jobs.j{n}]\ncommand = "x"\nextends = "j{n + 1}"\n' for n in range(length))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            MAIL.replace('"web"', '"mail"'),
            "mail.extends: The key makes a cycle (mail extends mail)",
        ),
        (f'{WEB}extends = "mail"\n{MAIL}', "a cycle (web extends mail extends web)"),
        (WEB + MAIL.replace("web", "wep"), "has no program 'wep'. Did you mean"),
        (MAIL, "workers.mail.extends: This file has no program 'web'. Name one"),
        (f"[services.web]\n{MAIL}", "The service web has no program. Add [services.web.run]"),
        (f"[workers.web]\n{MAIL}", "web is only declared. Give it a command"),
        (MAIL.replace('"web"', '{ service = "web" }'), 'as in extends = "web".'),
        (f'{WEB}[workers.mail]\nextends = "web"', "workers.mail.command: The key is missing"),
        ('[services.a]\nextends = "web"', "Move it to [services.a.run]"),
        (chain(100), "The chain has over 20 steps"),
        (
            f'{MAIL}calls = ["a"]\n[jobs.web]\ncommand = "x"\ncalls = ["mail"]',
            "jobs.web.calls: mail is a worker",
        ),
        (
            f'{MAIL.replace("workers.mail", "services.a.run")}[jobs.web]\ncommand="x"\nenv.PORT=1',
            "jobs.web.env.PORT, which a inherits: Waypost sets",
        ),
    ],
    ids=lambda value: value[-30:],
)
def test_mistake_is_explained(text: str, message: str) -> None:
    with pytest.raises(Invalid) as raised:
        programs_in(text)
    assert message in raised.value.message
