"""Tests for the reference model of keys and services."""

import msgspec

from simulator.checkers.models import RegistryModel
from simulator.checkers.operations import Operation
from simulator.checkers.witness import check_witness
from tests.system.simulator.checkers.histories import op


def verdict(*history: Operation) -> str:
    return check_witness(RegistryModel(), history).outcome


def swap(before: str, after: str, result: str, index: int) -> Operation:
    return op("x", "cas", before, after, result=result, at=(index, None), index=index, key="k")


def completed(operation: Operation, back: int) -> Operation:
    return msgspec.structs.replace(operation, back=back)


def test_cas_succeeds_only_if_the_value_matches() -> None:
    first = completed(swap("", "1", "ok", 1), 1)
    assert verdict(first, completed(swap("1", "2", "ok", 2), 2)) == "ok"
    assert verdict(first, completed(swap("0", "2", "no", 2), 2)) == "ok"
    assert verdict(first, completed(swap("0", "2", "ok", 2), 2)) == "violation"
    assert verdict(first, completed(swap("1", "2", "no", 2), 2)) == "violation"


def test_unfinished_cas_applies_only_if_the_value_matches() -> None:
    first = completed(swap("", "1", "ok", 1), 1)
    then = op("y", "read", result="2", at=(9, 10), index=3, key="k")
    assert verdict(first, swap("1", "2", "", 2), then) == "ok"
    assert verdict(first, swap("0", "2", "", 2), then) == "violation"


def test_deleted_key_reads_as_empty() -> None:
    write = op("x", "write", "1", at=(1, 2), index=1, key="k")
    gone = op("x", "write", "", at=(3, 4), index=2, key="k")
    seen = op("y", "read", result="", at=(5, 6), index=2, key="k")
    assert verdict(write, gone, seen) == "ok"
    assert verdict(write, seen) == "violation"


def test_history_may_mix_services_and_keys() -> None:
    row = ("a", "1", "passing")
    assert (
        verdict(
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("x", "write", "1", at=(11, 12), index=2, key="k"),
            op("y", "resolve", result=(row,), at=(13, 14), index=2),
            op("y", "read", result="1", at=(15, 16), index=2, key="k"),
        )
        == "ok"
    )
