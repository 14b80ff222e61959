"""The catalog applies all commands of an ``AllOrNothing`` or none."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.owners import checks, ids, registrations, with_identities, write
from waypost._base.protocol.access.identities import OPERATOR
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.commands import (
    AllOrNothing,
    Attach,
    Command,
    Deregister,
    DropCheck,
    DropNode,
    PutCheck,
    PutNode,
    Refused,
    Register,
    RegisterChecked,
    Removal,
    RevokeIdentity,
    SetHealth,
)
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost.model import Instance

grouped = st.one_of(
    registrations,
    st.builds(RegisterChecked, registrations, st.tuples(checks)),
    st.builds(PutCheck, st.just("s"), ids, st.just(""), checks, st.just(""), st.just("")),
    ids.map(lambda id_: Deregister("s", id_)),
    ids.map(lambda id_: DropCheck("s", id_, "", "x")),
    ids.map(lambda id_: Attach(id_, "n", 1, 1)),
    checks.map(lambda check: PutCheck("", "", "n", check)),
    ids.map(lambda id_: SetHealth("s", id_, "draining")),
    st.sampled_from([PutNode(NodeEntry("n")), DropNode("n")]),
)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("ab"), st.lists(grouped, max_size=4)), min_size=10))
def test_group_equals_its_commands_or_nothing(writes: list[tuple[str, list[Command]]]) -> None:
    catalog = with_identities()
    for name, group in writes:
        plain = load(dump(catalog))
        untouched = load(dump(catalog))
        plain_outcomes = write(plain, name, *group)
        write(untouched, name)
        refusals = [
            outcome
            for command, outcome in zip(group, plain_outcomes, strict=True)
            if isinstance(outcome, Refused) and not isinstance(command, Removal)
        ]

        outcomes = write(catalog, name, AllOrNothing(len(group)), *group)

        expected = untouched if refusals else plain
        assert outcomes == ([refusals[0]] * len(outcomes) if refusals else [0, *plain_outcomes])
        assert digest(catalog) == digest(expected)
        assert catalog.owners.totals == expected.owners.totals


def test_refused_group_spares_the_other_commands_of_its_write() -> None:
    catalog = with_identities()
    too_many = [PutCheck("s", "x", "", Check(check_id, "ttl")) for check_id in "abc"]
    group = [AllOrNothing(4), Register(Instance("s", "x", "h", 1)), *too_many]

    outcomes = write(catalog, "a", *group, Register(Instance("s", "y", "h", 1)))

    assert [isinstance(outcome, Refused) for outcome in outcomes] == [True] * 5 + [False]
    assert list(catalog.service("s") or ()) == ["y"]


def test_removal_of_something_missing_does_not_fail_its_group() -> None:
    catalog = with_identities()

    write(catalog, "a", AllOrNothing(2), Deregister("s", "y"), Register(Instance("s", "x", "h", 1)))

    assert catalog.find("s", "x")


@pytest.mark.parametrize("command", [RevokeIdentity("a"), AllOrNothing(1)])
def test_group_refuses_a_command_that_has_no_dry_run(command: Command) -> None:
    catalog = with_identities()

    outcomes = write(catalog, OPERATOR, AllOrNothing(1), command)

    assert all(isinstance(outcome, Refused) for outcome in outcomes)
    assert "a" in catalog.identities.by_name
