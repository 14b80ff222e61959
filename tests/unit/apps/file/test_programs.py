"""Tests for the programs of a file: their commands, their variables and their order."""

import re
import tomllib
from pathlib import Path

import pytest

from waypost._apps.file.files import read_configuration, read_program
from waypost._apps.file.local_programs import LocalProgram, on_this_machine, outside_addresses
from waypost._apps.file.programs import FileProgram
from waypost._apps.up.foreground import Foreground
from waypost._apps.up.plan import Selection, select
from waypost.errors import Invalid

DATABASE = 'upstreams.DB = "${URL:-postgresql://app:$PASSWORD@db.waypost/shop}"'
PAIR = 'upstreams = { HOST = "${SERVER:-db.waypost}", DB_PORT = "${NUMBER:-5432}" }'


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "URL", "PASSWORD", "SERVER", "NUMBER", "A", "B":  # 'waypost up' reads them.
        monkeypatch.delenv(name, raising=False)


def _written(table: str) -> FileProgram:
    command = "" if "command" in tomllib.loads(table) else "command = 'a'"
    file = Path("a.toml")
    file.write_text(f"[services.a.run]\n{command}\n{table}")
    return read_program(file, "a")


def _local(table: str, **environment: str) -> LocalProgram:
    return on_this_machine(_written(table), environment)


@pytest.mark.parametrize(
    "command",
    ["a&&b", "a; b", "a|b", "a >log", "a 2>&1", "a<b", "a&", "a $(b)", "a `b`", "a 'b';c"],
)
def test_shell_syntax_is_refused(command: str) -> None:
    with pytest.raises(Invalid, match="No shell runs the command"):
        _local(f'command = "{command}"')


@pytest.mark.parametrize(
    ("command", "argument"),
    [("';'", ";"), (r"\;", ";"), ('"a && $(b)"', "a && $(b)"), ("${A:-b; c}", "b; c")],
)
def test_quoted_syntax_is_an_argument(command: str, argument: str) -> None:
    assert _local(f"command = '''a {command} '''").expanded_command({}).words == ("a", argument)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("$SET/${SET}s", "set/sets"),
        ("$EMPTY", ""),
        ("${SET:-a} ${EMPTY:-b} ${UNSET:-c}${UNSET:-}", "set b c"),
        ("${UNSET:-$SET/${SET}s}", "set/sets"),
        ("$EARLIER", "set!"),
        ("$$UNSET $1 $(date) $", "$UNSET $1 $(date) $"),
    ],
)
def test_variables_are_replaced(text: str, value: str) -> None:
    program = _local(f"env = {{ EARLIER = '$SET!', A = '{text}' }}")

    assert program.expanded_env({"SET": "set", "EMPTY": ""})["A"] == value


@pytest.mark.parametrize("text", ["$UNSET", "${UNSET}", "${SET:?}", "${OTHER:-$UNSET}"])
def test_variable_is_never_passed_on_unreplaced(text: str) -> None:
    with pytest.raises(Invalid, match=r"run\.version: .*SET"):
        _local(f"version = '{text}'", SET="set")


def test_every_kind_of_value_takes_variables(tmp_path: Path) -> None:
    table = """
        directory = "$FOLDER"
        replicas = "$N"
        weight = "$N"
        drain = "${N}s"
        access_log = "${A:-true}"
        tag = ["v$N", "${A:-}"]
        meta = { build = "$N" }
        zone = "${A:-}"
        upstreams.9000 = "${A:-orders}"
    """

    program = _local(table, FOLDER=str(tmp_path.parent), N="2")

    assert (program.directory, program.replicas) == (tmp_path.parent, 2)
    assert program.options == {
        "weight": 2.0,
        "drain": 2.0,
        "access_log": True,
        "tag": ("v2",),
        "meta": (("build", "2"),),
        "upstream": ("orders:9000",),
    }


@pytest.mark.parametrize(
    ("table", "value", "error"),
    [
        ('drain = "$A"', "ten", "run.drain: 'ten' is not a duration."),
        ('drain = "${B:-ten}"', "", "run.drain: 'ten' is not a duration."),
        ('port = "$A"', "99999", "run.port: The port must be between 1 and 65535"),
        ('access_log = "$A"', "maybe", "run.access_log: 'maybe' is not a boolean."),
        ('check = ["tcp", "$A"]', "/health", "run.check: '/health' is not a valid health check."),
        ('check = "$A"\ncheck_interval = "1s"', "", "run.check_interval: check_interval requires"),
        ('port = 80\nready_port = "$A"', "80", "run.ready_port: The readiness port cannot be 80."),
        (
            'upstream_ca = "ca.pem"\nupstreams.9000 = "b"',
            "",
            "run.upstream_ca: Cannot use the file",
        ),
    ],
)
def test_value_is_checked_once_it_is_known(table: str, value: str, error: str) -> None:
    program = _written(table)

    with pytest.raises(Invalid, match=re.escape(f"a.toml: services.a.{error}")):
        on_this_machine(program, {"A": value})


def test_flag_replaces_its_key_and_the_variables_in_it() -> None:
    program = _written('drain = "$UNSET"\ntag = ["a"]\nzone = "a"\nupstreams.9000 = "b"')
    flags = {"drain": 3.0, "tag": ("b",), "zone": "", "upstream": ("c:9001",)}

    options = on_this_machine(program, {}, flags).options

    assert options == {"drain": 3.0, "tag": ("b",), "upstream": ("b:9000", "c:9001")}


def test_flag_completes_or_corrects_the_table() -> None:
    program = _written('check_interval = "1s"\ndrain = "ten"')

    options = on_this_machine(program, {}, {"check": ("tcp",), "drain": 3.0}).options

    assert options == {"check": ("tcp",), "check_interval": 1.0, "drain": 3.0}


def test_mistake_of_another_program_does_not_keep_one_from_starting() -> None:
    assert _local('[workers.b]\ncommand = "b"\nunknown = 1').command == ("a",)


def test_outside_address_leaves_the_options_of_the_proxy_valid() -> None:
    assert _local(f'{DATABASE}\nallow_host = "a"', URL="pg://pg.example.com").outside


def test_invalid_flag_is_not_blamed_on_the_file() -> None:
    with pytest.raises(Invalid, match=r"^Invalid value for --weight: The weight must be"):
        on_this_machine(_written(""), {}, {"weight": -1.0})


@pytest.mark.slow
def test_variables_of_this_process_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    Path(".env").write_text("B=${A:-file}\n")
    monkeypatch.setenv("A", "process")

    assert _local('version = "${A:-default} $B"').options["version"] == "default file"


@pytest.mark.slow
def test_environment_wins_over_the_env_file() -> None:
    Path(".env").write_text('A=file\nexport B="${A} and file" # A comment.\nUNSET=unnamed\n')

    program = _local('version = "$A, $B"', A="shell")

    assert program.options["version"] == "shell, shell and file"
    assert program.from_env_file == {"B": "shell and file"}


@pytest.mark.slow
def test_invalid_line_of_the_env_file_is_not_skipped() -> None:
    Path(".env").write_text("A=1\n\nURL='hunter2\n")

    with pytest.raises(Invalid, match=r"\.env: Line 3 is invalid") as caught:
        _local(DATABASE)

    assert "hunter2" not in caught.value.message


@pytest.mark.parametrize("table", [DATABASE, PAIR, 'upstreams.A = "${URL:-db.waypost:$NUMBER}"'])
def test_grants_follow_from_the_defaults(table: str) -> None:
    Path("a.toml").write_text(f'[jobs.a]\ncommand = "$UNSET"\nversion = "$UNSET"\n{table}')

    configuration = read_configuration(Path("a.toml"), "", {"URL": "postgresql://other.waypost"})

    assert configuration.programs["a"].identity("")[1].calls == ("db",)


@pytest.mark.parametrize(
    ("url", "host"),
    [
        ("postgresql://app:hunter2@pg.example.com:5432/a?sslmode=verify-full", "pg.example.com"),
        ("postgresql://app:a@hunter2@[::1]/a", "[::1]"),
        ("postgresql://hunter2:12/34@pg.example.com/a", "an unknown host"),
        ("password=hunter2 host=pg.example.com", "pg.example.com"),
        ("postgresql://pg.example.com/a?application_name=api.waypost", "pg.example.com"),
        ("pg.waypost.example.com:5432", "pg.waypost.example.com"),
    ],
)
def test_outside_address_bypasses_the_proxy(url: str, host: str) -> None:
    program = _local(DATABASE, URL=url)

    assert (program.upstreams, program.options) == ({"DB": url}, {})
    assert program.outside["DB"].host == host


@pytest.mark.parametrize(
    ("url", "is_outside"),
    [
        ("postgresql://u:a,b,c@db.waypost:5432,db2.waypost/a?sslmode=disable", False),
        ("postgresql://u@db.waypost:5432,pg.example.com:5432/a", True),
        ("nats://u@db.waypost,nats://u@pg.example.com", True),
        ("postgresql://db.waypost/a?host=pg.example.com", True),
    ],
)
def test_one_outside_host_makes_an_outside_address(url: str, is_outside: bool) -> None:
    hosts = [each.host for each in _local(DATABASE, URL=url).outside.values()]

    assert hosts == ["pg.example.com"] * is_outside


def test_outside_address_is_seen_through_env() -> None:
    environment = {"SERVER": "pg.example.com"}

    program = _local('env.A = "$SERVER"\nupstreams.DB = "pg://${A:-db.waypost}"', **environment)

    assert program.upstreams == {"DB": "pg://pg.example.com"}
    assert outside_addresses(program, environment)["DB"].host == "pg.example.com"


def test_port_follows_its_host_out_of_the_proxy() -> None:
    assert _local(PAIR).options["upstream"] == ("HOST", "DB_PORT")

    program = _local(PAIR, SERVER="pg.example.com")

    assert program.upstreams == {"HOST": "pg.example.com", "DB_PORT": "5432"}
    assert "upstream" not in program.options


def test_password_that_breaks_the_url_is_no_outside_address() -> None:
    with pytest.raises(Invalid, match="%2F") as caught:
        _local(DATABASE, PASSWORD="hunter2/a")

    assert "hunter2" not in caught.value.message


def test_command_does_not_get_a_variable_with_two_values() -> None:
    tables = (
        PAIR,
        PAIR.replace("db.", "cache."),
        *['upstreams.A = "http://a.waypost"'] * 2,
        'env = { B = "$A", C = "$HOST" }',
    )
    programs = [*map(_local, tables), _local(DATABASE, PASSWORD="a")]

    assert Foreground(["true"], programs).withheld == ["C", "DB", "DB_PORT", "HOST"]


APPLICATION = """
services.db.run = { command = "a", only = "up" }
services.api.run = { command = "a", after = ["migrate", "backup"], calls = ["web"] }
services.web.run = { command = "a", after = ["seed"], calls = ["api"] }
workers.mail = { command = "a", upstreams.DB = "${URL:-pg://db.waypost}" }
jobs.migrate = { command = "a", calls = ["*"] }
jobs.seed = { command = "a", calls = ["api"] }
jobs.backup = { command = "a", only = "production" }
"""


def _select(*names: str, without: tuple[str, ...] = ()) -> Selection:
    (file := Path("a.toml")).write_text(APPLICATION)
    return select(file, read_configuration(file, "", {}, "up"), names, without)


def test_program_for_up_has_no_entry_in_production() -> None:
    assert "backup" not in _select().started

    names = {name for _, name in read_configuration(Path("a.toml"), "", {}).entries}

    assert ("db" in names, "backup" in names) == (False, True)


def test_cycles_keep_the_order_of_the_jobs() -> None:
    before = _select().prerequisites

    assert before["migrate"] == {"db"}
    assert (before["api"], before["web"]) == ({"db", "migrate"}, {"db", "seed"})
    assert "api" in before["seed"]


def test_outside_address_ends_the_dependency(monkeypatch: pytest.MonkeyPatch) -> None:
    assert _select("mail").started.keys() == {"mail", "db"}

    monkeypatch.setenv("URL", "pg://pg.example.com")

    assert _select("mail").started.keys() == {"mail"}


def test_dependencies_of_a_left_out_program_still_start() -> None:
    assert _select("mail", without=("mail",)).started.keys() == {"db"}


@pytest.mark.parametrize(("name", "text"), [("mial", "Did you mean"), ("backup", "never starts")])
def test_name_that_cannot_start_is_refused(name: str, text: str) -> None:
    with pytest.raises(Invalid, match=text):
        _select(name)
