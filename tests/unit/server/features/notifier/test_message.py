"""A message is short, and has only plain text."""

import re

import pytest

from tests.support.paths import ROOT
from waypost._base.protocol.problems import DELAYS_S, NodeProblem
from waypost._server.features.notifier.ledger import UNSENT_ENDS_MAX, Entry, Key, Ledger
from waypost._server.features.notifier.message import CHARS_MAX, message_of, plain
from waypost._server.runtime.problems import trouble_of


def entry_of(name: str, kind: str = "ServiceDown", message: str = "It is down.") -> Entry:
    problem = NodeProblem(kind, "error", message, service=name, command=f"waypost describe {name}")
    return Entry(Key(trouble_of(problem), ""), problem, present_rounds=1)


def test_each_delay_is_that_of_its_alert() -> None:
    units_s = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
    delays_s = dict[str, int]()
    for rule in (ROOT / "deploy/alerts.yml").read_text().split("- alert: Waypost")[1:]:
        delay = re.search(r"^ +for: (\d+)(\w)$", rule, re.MULTILINE)
        delays_s[rule.split()[0]] = int(delay[1]) * units_s[delay[2]] if delay else 0

    assert delays_s == DELAYS_S


def test_message_has_the_cause_and_the_next_step() -> None:
    assert message_of("Waypost dc1", [entry_of("shop/web_api")]) == (
        "Waypost dc1\nServiceDown (shop/web_api): It is down. Run: waypost describe shop/web_api"
    )


@pytest.mark.parametrize(
    ("text", "markup"),
    [
        ("<!channel> <users/all> <at user_id='all'>", "[<>]"),
        ("@everyone &#64;here #general ~town-square", "[@&#~]"),
        ("[a](b) *c* `d` ||e|| $f$ \\g", r"[][*`|$\\]"),
        ("_a_ b__c__d", "_"),
        ("https://10.0.0.1 mailto:a", "://|mailto:a"),
        ("www.example.com", r"\w\.\w"),
        (":smile: :+1:", r":[\w+]+:"),
        ("a\nResolved\r\N{LINE SEPARATOR}\N{RIGHT-TO-LEFT OVERRIDE}", "[^ -~]"),
    ],
)
def test_text_of_users_is_no_markup(text: str, markup: str) -> None:
    assert not re.search(markup, plain(text))
    assert plain(text) in message_of("", [entry_of("web", message=text)])


def test_ordinary_text_is_unchanged() -> None:
    text = "Node a at 10.0.0.1:8300 runs 1.2.0 (r1-ab) since 12:03:11. Run 'waypost ps'."

    assert plain(text) == text


def test_many_long_problems_fit_into_one_message() -> None:
    entries = [entry_of("n" * 60, kind, "x" * 1_000) for kind in DELAYS_S]

    text = message_of("Waypost", entries)

    assert len(text) <= CHARS_MAX
    assert "Run: waypost describe" in text
    assert text.endswith("waypost status")


def test_undelivered_problems_are_bounded() -> None:
    entries = [entry_of(f"s{number}", "AddressTaken") for number in range(UNSENT_ENDS_MAX + 1)]
    keys = {entry.key for entry in entries}

    ledger = Ledger(tuple(entries))
    for _ in range(6):
        ledger = ledger.after_round({}, keys, now_ms=0)

    assert [entry.key for entry in ledger.unsent] == [entry.key for entry in entries[1:]]
