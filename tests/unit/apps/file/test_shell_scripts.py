"""The real dash and bash receive a value as text, and never as code or as an argument."""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from waypost._apps.deploy.shipping import build
from waypost._apps.file import variables
from waypost._apps.file.files import read_configuration
from waypost._apps.file.local_programs import LocalProgram, on_this_machine
from waypost._apps.file.program_checks import ambiguous_word, value_as_code
from waypost._apps.file.programs import Shipped
from waypost._apps.file.shell_scripts import expanded_command
from waypost._apps.run.launch import prepare_launch, variables_from_file
from waypost.errors import Invalid

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (shutil.which("dash") and shutil.which("bash")), reason="Needs both."),
]

each_shell = pytest.mark.parametrize("shell", ["dash", "bash"])

MARK = "s3cret"
PIECES = (
    *"$'\"`\\ \t\n;&|<>(){}[]*?!#~=%-aé✓",
    "$x", "${HOME}", "$$", "\\\n", "\nEOF\n", "$(touch ran)", "`touch ran`", "; touch ran;",
    "'; touch ran; '", '"; touch ran; "', "a[$(touch ran)]", "\ntouch ran\n", ">ran",
)  # fmt: skip
HOSTILE = f"{MARK} k9$xQ4 'a' \"b\" \\ $(touch ran) `touch ran`; touch ran\nEOF\n*"

# Each script prints "<VALUE>". SH stands for the shell.
SCRIPTS = (
    'printf "<%s>" "$V"',
    "printf '<%s>' '$V'",
    "printf %s '<${V}>'",
    'printf %s "<${UNSET:-$V}>"',
    'printf %s "<${V:-default}>"',
    'printf %s "<$${UNSET:-$V}>"',
    "x=$${UNSET:-'$V'}; printf %s \"<$$x>\"",
    'x=$V; V=other; printf %s "<$$x>"',
    'V=other; printf %s "<$V>"',
    "# It's $V.\nprintf %s '<$V>'",
    "printf %s \"$(printf %s '<$V>')\"",
    "printf %s \"$(case a in a) printf %s '<$V>';; esac)\"",
    "printf %s \"`printf %s '<$V>'`\"",
    'x=`printf %s "<$V>"`; printf %s "$$x"',
    ": $((1 << 2)) \\'; printf %s '<$V>'",
    "cat <<EOF\n<$V>\nEOF",
    "cat <<-EOF\n\t<$V>\n\tEOF",
    "cat <<'EOF' | tr -d '\\r'\n<$V>\nEOF",
    ': <<\\A; cat <<"EOF"\nit\'s `touch ran`\nA\n<$V>\nEOF',
    ": <<EOF\nit's\nEOF\nprintf %s '<$V>'",
    "SH -c 'printf %s \"<$V>\"'",
    "SH -ec \"printf %s '<$V>'\"",
    'exec env A=b SH -c "printf %s \\"<$V>\\""',
    'SH -c "SH -c \'printf %s \\"<$V>\\"\'"',
    'x=`SH -c "printf %s \'<$V>\'"`; printf %s "$$x"',
    "SH <<EOF\nprintf %s '<$V>'\nEOF",
    "SH -s <<'EOF'\nprintf %s \"<$V>\"\nEOF",
    "eval printf %s \"'<$V>'\"",
    "trap 'printf %s \"<$V>\"' EXIT",
    "echo a | xargs SH -c 'printf %s \"<$V>\"'",
    "echo a | env X=1 xargs -i SH -c 'printf %s \"<$V>\"'",
    "env TZ=UTC find . -maxdepth 0 -mtime -7 -exec SH -c 'printf %s \"<$V>\"' ';'",
    'set -- "<"; printf %s "$1$V>"',
)

STARTS = (
    "SH -c",
    "SH -ec",
    "SH -e -c --",
    "/bin/bash -euo pipefail -c",
    "bash --noprofile -O extglob -lc",
    "env V=other nice -n 1 SH -c",
    "timeout 60 ${UNSET:-SH} -c",
    "flock lock -c",
    "env -uinput -u i SH -c",
    "rbash -c",
    "setpriv --no-new-privs SH -c",
)


def values(seed: str, count: int) -> Iterator[str]:
    generator = random.Random(seed)
    yield HOSTILE
    for _ in range(count):
        pieces = [MARK, *generator.choices(PIECES, k=generator.randrange(8))]
        generator.shuffle(pieces)
        yield "".join(pieces)


def is_subscript(value: str) -> bool:
    return bool(re.search(r"\w\[.*[$`].*\]", value, re.DOTALL))


def program_in(folder: Path, command: Sequence[str] | str, more: str, **known: str) -> LocalProgram:
    """Return a job that gets its variables from a deploy's ``--env-file``."""
    file = folder / "services.toml"
    file.write_text(f"[jobs.a]\ncommand = {json.dumps(command)}\n{more}")

    written = read_configuration(file, "", {}).programs["a"]
    return on_this_machine(replace(written, shipped=Shipped(known)), {})


def output_of(words: Sequence[str], env: dict[str, str], folder: Path, text: bytes = b"") -> str:
    env = {"PATH": os.defpath, **env}
    done = subprocess.run(words, env=env, cwd=folder, input=text, capture_output=True, check=False)

    assert not (folder / "ran").exists()
    assert (done.returncode, done.stderr) == (0, b""), words
    return done.stdout.decode().removesuffix("\n")


def run(program: LocalProgram, *, is_argument: bool = False) -> str:
    """Return the output of a program that starts as under ``waypost run --file``."""
    assert value_as_code(program, {}) == ""
    upstreams = program.options.get("upstream", ())
    launch = prepare_launch(
        (), program, variables_from_file(program) | {"PYTHONPATH": ""}, upstreams
    )
    for listener in launch.upstream_sockets:
        listener.close()

    assert (MARK in " ".join(launch.command)) == is_argument
    return output_of(launch.command, dict(launch.env), program.directory)


@each_shell
@pytest.mark.parametrize("script", SCRIPTS)
def test_quoted_value_arrives_unchanged(tmp_path: Path, shell: str, script: str) -> None:
    for value in values(shell + script, 4):
        program = program_in(tmp_path, [shell, "-c", script.replace("SH", shell)], "", V=value)

        if refusal := value_as_code(program, {}):
            assert is_subscript(value)
            assert MARK not in refusal
        else:
            assert run(program) == f"<{value}>"


@each_shell
@pytest.mark.parametrize("start", STARTS)
def test_shell_is_found_behind_other_words(tmp_path: Path, shell: str, start: str) -> None:
    if start.startswith(("flock", "rbash", "setpriv", "timeout")) and sys.platform != "linux":
        pytest.skip("The system lacks the program.")
    command = start.replace("SH", shell) + """ 'printf %s "<$V>"'"""

    assert run(program_in(tmp_path, command, "", V=HOSTILE)) == f"<{HOSTILE}>"


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems have another `script`.")
def test_value_arrives_through_a_terminal(tmp_path: Path) -> None:
    command = """script -qc 'printf %s "$V" >out' /dev/null"""

    run(program_in(tmp_path, command, "", V=HOSTILE))

    assert (tmp_path / "out").read_text() == HOSTILE


def test_users_own_script_is_no_shell() -> None:
    command = expanded_command(["./script", "-c", "$V.toml"], {"V": "a b"}, ".env")

    assert command == (("./script", "-c", "a b.toml"), {}, "")


@each_shell
@pytest.mark.parametrize(
    ("script", "value"),
    [
        ("$V printenv A", f"A={MARK}=/"),
        ("B=1 $V SH -c 'echo $$A$$B'", f"A={MARK}"),
        ("SH -c \"if $V printenv A; then echo '$V'; fi\"", f"A={MARK}"),
        ("A=$V; echo $$A", MARK),
        ('base=a; echo "$$base$V"', f"/{MARK}?a=b"),
        ("case a in b) ;; $V) ;; esac", f"{MARK}=="),
    ],
)
def test_value_beside_a_name_is_no_argument(
    tmp_path: Path, shell: str, script: str, value: str
) -> None:
    words = shell, "-c", script.replace("SH", shell)
    pasted = [variables.expanded(word, {"V": value}) for word in words]

    assert run(program_in(tmp_path, words, "", V=value)) == output_of(pasted, {}, tmp_path)


@pytest.mark.parametrize("value", ["[$(id)]", "a[$(id)", "a[`]", "a[$b]", '{"a":["$(id)"]}'])
def test_value_with_harmless_brackets_arrives(tmp_path: Path, value: str) -> None:
    command = "bash", "-c", 'test -v "$V" 2>&-; printf %s "$V"'

    assert run(program_in(tmp_path, command, "", V=value)) == value


@each_shell
def test_value_arrives_through_every_key(tmp_path: Path, shell: str) -> None:
    through_key = [shell, "-c", 'printf %s "<$OWN><$$OWN>"']
    for value in values(shell, 20):
        argument = program_in(tmp_path, 'printf %s "<$V>"', "", V=value)
        assert run(argument, is_argument=True) == f"<{value}>"

        in_env = program_in(tmp_path, through_key, "env.OWN = '$V'", V=value)
        if value_as_code(in_env, {}):
            assert is_subscript(value)
            continue
        assert run(in_env) == f"<{value}><{value}>"

        shadowed = program_in(tmp_path, [shell, "-c", 'printf %s "<$V>"'], "env.V = 'a$V'", V=value)
        assert run(shadowed) == f"<a{value}>"

        url = f"https://db.example/{value}!"
        table = "upstreams.OWN = '${V:-http://db.waypost}'"
        assert run(program_in(tmp_path, through_key, table, V=url)) == f"<{url}><{url}>"


@each_shell
def test_password_arrives_in_the_address_of_a_proxy(tmp_path: Path, shell: str) -> None:
    command = shell, "-c", 'printf %s "$DB"'
    table = "upstreams.DB = 'postgresql://app:$V@db.waypost/shop'"

    outcomes = set[str]()
    for value in values(shell, 30):
        try:
            address = run(program_in(tmp_path, command, table, V=value))
        except Invalid:
            outcomes.add("refused")
        else:
            outcomes.add("arrived")
            assert address.startswith(f"postgresql://app:{value}@127.0.0.1:")

    assert outcomes == {"arrived", "refused"}


@each_shell
def test_value_arrives_in_a_build(tmp_path: Path, shell: str) -> None:
    for value in values(shell, 20):
        script = build._script('printf %s "<$V>"', {"V": value}, has_python=False)  # pyright: ignore[reportPrivateUsage]
        script = script.removeprefix(build.BUILD_SETUP.encode())
        script = script.replace(b"exec /bin/sh", b"exec " + shell.encode())

        assert output_of([shell], {}, tmp_path, script) == f"<{value}>"


@each_shell
@pytest.mark.parametrize("script", ["printf '<%s>' $V", "SH -c \"printf '<%s>' $V\""])
def test_shell_splits_an_unquoted_value(tmp_path: Path, shell: str, script: str) -> None:
    for value in values(shell + script, 20):
        without_patterns = value.translate(dict.fromkeys(b"*?["))
        command = [shell, "-c", script.replace("SH", shell)]

        words = "".join(f"<{word}>" for word in without_patterns.split())
        assert run(program_in(tmp_path, command, "", V=without_patterns)) == words


@pytest.mark.parametrize(
    "script",
    [
        *SCRIPTS,
        "echo $$$$ | tr -d 0-9; x=a; echo $$x '$$x' $1 $(echo $V) $",
        'echo \\$V "\\$V" \'\\$V\' `echo \\$V`; SH -c "echo \\$V"',
        'cd /; echo $PWD ${UNSET:-"a  b"} ${UNSET:-$(echo c)} $EMPTY. "$EMPTY"',
        "echo $((1 + $V)) $$(($V * (2 + $V))) {1..$V} ~$ROOT $'a\\t$V\\'b'",
        'set -- a b c; x=abcde; echo $$$V $${$V} $${x#$V} "$${x:+$V}"',
        "cat <<'E F'\n$$x $V\nE F\ncat <<'EOF'\n$$x \\ \\$V `a`\\\nEOF\necho '$V'",
        "env -i SH -c 'echo $V'; $ECHO a$V; echo $V >&$ONE",
        """x=3a3; echo "$${x#'$V'}" "$${x%$V}" "$${x%"$V"}" "$${y:-'$V'}" """,
        "$ROOT=1 printenv root; A=1 ${ROOT}_$V=$V SH -c 'printenv root_3; $ECHO=2 printenv echo'",
        'DB_root=a; DB_root_3=b; echo $$DB_$ROOT "$$DB_${ROOT}_$V" $$DB_root$PWD',
        "env -u A -i SH -c 'echo $V'; env - SH -c 'echo $V'; env -S 'SH -c \"echo $V\"'",
        "bash -c \"exec -a name -c SH -c 'echo $V'\"",
    ],
)
@each_shell
def test_plain_value_works_like_its_text(tmp_path: Path, shell: str, script: str) -> None:
    known = {"V": "3", "PWD": "/srv", "EMPTY": "", "ROOT": "root", "ECHO": "echo", "ONE": "1"}
    if shell == "dash":
        script = script.partition(" $'")[0]  # Dash 0.5.12 has no such quotes.
    words = shell, "-c", script.replace("SH", shell)
    pasted = [variables.expanded(word, known) for word in words]

    command = expanded_command(words, known, ".env")

    assert command.refusal == ""
    assert output_of(command.words, command.env, tmp_path) == output_of(pasted, {}, tmp_path)


@pytest.mark.parametrize("script", ["$V", " ${V} ", "${UNSET:-$V}", 'true; eval "$V"'])
def test_script_that_is_one_variable_is_code(tmp_path: Path, script: str) -> None:
    program = program_in(tmp_path, ["sh", "-c", script], "", V="echo a | tr a b")

    assert run(program) == "b"


@pytest.mark.parametrize(
    ("command", "fix"),
    [
        ("sh -c 'echo $(($V + 1))'", "Set V to a number."),
        ("bash -c '[[ $V -gt 1 ]]'", "Change the value"),
        ("bash -c 'n=$V; let n++'", "Change the value"),
        ("bash -c 'printf -v \"$V\" x'", "Change the value"),
        ("bash -c 'test -v \"$V\"'", "Change the value"),
        ("sh -c '$V=1 true'", "letters and digits"),
        ("sh -c 'echo $$DB_$V'", "letters and digits"),
        ("bash -c 'echo {1..$V}'", "letters and digits"),
        ("sh -c 'echo $$$V'", "letters and digits"),
        ("env -i sh -c 'echo $V'", "write $$V"),
        ("env -C /srv -i sh -c 'echo $V'", "write $$V"),
        ("env -S 'sh -c \"echo $V\"'", "write $$V"),
        ("env --split-string='sh -c \"echo $V\"'", "write $$V"),
        ("bash -c 'exec -c sh -c \"echo $V\"'", "write $$V"),
        ("setpriv --reset-env sh -c 'echo $V'", "write $$V"),
        ("bwrap --clearenv sh -c 'echo $V'", "write $$V"),
        ("incus exec box -- sh -c 'echo $V'", "write $$V"),
        ("docker run image sh -c 'echo $V'", "write $$V"),
        ("sh -c 'sudo sh -c \"echo $V\"'", "write $$V"),
        ("su -s /bin/sh app -c 'echo $V'", "write $$V"),
        ("fish -c 'echo $V'", "write $$V"),
    ],
)
def test_only_a_plain_value_passes_where_a_shell_would_run_it(
    tmp_path: Path, command: str, fix: str
) -> None:
    error = ambiguous_word(program_in(tmp_path, command, "", V=f"{MARK}[$(id)]"), {})

    assert fix in error
    assert MARK not in error
    assert ambiguous_word(program_in(tmp_path, command, "", V="12"), {}) == ""


def test_unfinished_script_is_left_to_the_shell() -> None:
    generator = random.Random(1)
    pieces = *PIECES, "$V", "<<", "<<'EOF'", "$$((", "$${", "sh -c ", "eval ", "case ", "$$'"
    for _ in range(1000):
        script = "true " + "".join(generator.choices(pieces, k=12)).replace("${", "$${")
        known = dict.fromkeys(variables.names_in(script), HOSTILE)
        if "${" in script.replace("$$", ""):
            continue

        command = expanded_command(["sh", "-c", script], known, ".env")

        assert "\0" not in command.words[2]
        assert command.refusal or MARK not in command.words[2], script


def test_run_refuses_a_value_before_it_starts(tmp_path: Path) -> None:
    (tmp_path / "services.toml").write_text("[services.a.run]\ncommand = \"env -i sh -c ': $V'\"")
    words = sys.executable, *shlex.split("-m waypost run --file services.toml a")
    env = os.environ | {"V": HOSTILE}

    done = subprocess.run(words, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    assert "could run the value of $V as code" in done.stderr
    assert not (tmp_path / "ran").exists()
