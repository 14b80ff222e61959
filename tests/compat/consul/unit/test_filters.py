"""Tests for Consul filter expressions."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.filters import ANY, CHARS_MAX, ENTRY_FIELDS, parse

FIELDS = {
    "Node": None,
    "Port": None,
    "On": None,
    "Tags": None,
    "Meta": ANY,
    "Service": {"Meta": ANY, "Weights": {"Passing": None}},
    "Checks": {"Status": None},
}
DATUM = {
    "Node": "node-1",
    "Port": 80,
    "On": True,
    "Tags": ("a", "b c"),
    "Meta": {"k": "v", "a b": "x", "dots.in": "y"},
    "Service": {"Meta": {"zone": "eu"}, "Weights": {"Passing": 3}},
    "Checks": [{"Status": "passing"}, {"Status": "critical"}],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expression", "is_match"),
    [
        ('Node == "node-1"', True),
        ("Node == `node-1`", True),
        ("Node == node-1", True),
        ('Node != "node-1"', False),
        ("Port == 80", True),
        ('Port == "81"', False),
        ("On == true", True),
        ('"a" in Tags', True),
        ("a in Tags", True),
        ('"z" not in Tags', True),
        ('"b" in Tags', False),
        ('Tags contains "b c"', True),
        ('Tags not contains "a"', False),
        ('"ode" in Node', True),
        ('Node contains "x"', False),
        ("Tags is empty", False),
        ("Tags is not empty", True),
        ("Meta is not empty", True),
        ('"k" in Meta', True),
        ('"v" in Meta', False),
        ('Meta.k == "v"', True),
        ('Meta["a b"] == "x"', True),
        ('Meta["dots.in"] == y', True),
        ('Meta.none == "v"', False),
        ('Meta.none != "v"', True),
        ("Meta.none is empty", True),
        ('Service.Meta.zone == "eu" and Port == 80', True),
        ("Service.Weights.Passing == 3", True),
        ('Node == "x" or Port == 80', True),
        ('Node == "x" or Port == 80 and Port == 81', False),
        ('not Node == "x"', True),
        ('not (Node == "node-1" and Port == 80)', False),
        ('Checks.Status == "critical"', True),
        ('Checks.Status != "critical"', True),
        ('Node matches "^node-[0-9]+$"', True),
        ('Node not matches "^x"', True),
        ('Node == "say \\"hi\\""', False),
        ("  ( Port==80 )  ", True),
    ],
)
def test_filter_is_evaluated(expression: str, is_match: bool) -> None:
    assert parse(expression, FIELDS)(DATUM) is is_match


def _entry(tags: list[str], meta: dict[str, str], status: str = "") -> dict[str, object]:
    checks = [{"Status": "passing", "ServiceTags": []}, {"Status": status, "ServiceTags": tags}]
    return {"Service": {"Tags": tags, "Meta": meta}, "Checks": checks if status else []}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expression", "listed"),
    [
        ('Checks.Status != "passing"', "bad"),
        ('Checks.Status != "critical"', "bad good"),
        ('"passing" not in Checks.Status', "bad"),
        ('Checks.Status not contains "passing"', "bad"),
        ('Checks.Status not matches "passing"', "bad"),
        ('not (Checks.Status == "passing")', "unchecked"),
        ('not (Checks.Status != "passing")', "good unchecked"),
        ('"a" not in Checks.ServiceTags', "bad good"),
        ('not ("a" in Checks.ServiceTags)', "unchecked"),
        ("Checks.ServiceTags is empty", "bad good"),
        ("Checks.ServiceTags is not empty", "bad good"),
        ("not (Checks.ServiceTags is empty)", "unchecked"),
        ("Checks is empty", "unchecked"),
        ("Checks is not empty", "bad good"),
        ('"b" not in Service.Tags', "good unchecked"),
        ('Service.Tags not contains "b"', "good unchecked"),
        ("Service.Tags is not empty", "bad good"),
        ('Service.Meta.k != "v"', "bad unchecked"),
        ('"v" not in Service.Meta.k', "bad unchecked"),
        ('Service.Meta.k not matches "v"', "bad unchecked"),
    ],
)
def test_negation_lists_the_same_instances_as_consul(expression: str, listed: str) -> None:
    """The results are those of ``/v1/health/service`` in Consul 1.7.3, from conda-forge."""
    entries = {
        "bad": _entry(["a", "b"], {"k": "w"}, "critical"),
        "good": _entry(["a"], {"k": "v"}, "passing"),
        "unchecked": _entry([], {}),
    }
    test = parse(expression, ENTRY_FIELDS)

    assert [name for name, entry in entries.items() if test(entry)] == listed.split()


@pytest.mark.parametrize(
    "expression",
    [
        "Node",
        "Node ==",
        '== "x"',
        "Node = 1",
        'Nothing == "x"',
        'Service.Nothing == "x"',
        'Node.more == "x"',
        "(Node == x",
        "Node == x)",
        "Node == x and",
        "Node is full",
        "Node not == x",
        'Node matches "("',
        'Node == "open',
        "Node == x Port == 80",
        "Port == many",
        "On == perhaps",
        "(" * 500 + "Port == 80" + ")" * 500,
        " and ".join(["Port == 80"] * 300),
        "Node == " + "x" * CHARS_MAX,
    ],
)
def test_invalid_filter_gets_400(expression: str) -> None:
    with pytest.raises(ConsulError) as refused:
        parse(expression, FIELDS)(DATUM)

    assert refused.value.status == 400


@pytest.mark.slow
@given(st.text(max_size=60) | st.lists(st.sampled_from(
    ["Node", "Meta.k", "==", "!=", "(", ")", "and", "or", "not", "in", "is", "empty", '"x"', "80"]
), max_size=12).map(" ".join))  # fmt: skip
def test_arbitrary_filter_is_evaluated_or_rejected(expression: str) -> None:
    with contextlib.suppress(ConsulError):
        assert parse(expression, FIELDS)(DATUM) in (True, False)


@pytest.mark.slow
def test_backtracking_pattern_finishes() -> None:
    datum = {"Node": "a" * 5000 + "!"}  # A backtracking engine would need 2**5000 steps.

    assert parse('Node matches "^(a+)+$"', FIELDS)(datum) is False


def test_only_matches_needs_re2(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost._compat.consul.filters._RE2", None)

    with pytest.raises(ConsulError, match="RE2"):
        parse('Node matches "x"', FIELDS)
    assert parse('Node contains "node"', FIELDS)(DATUM)
