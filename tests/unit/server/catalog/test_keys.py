"""The key table: ordering, prefixes, tombstones and copy-on-write."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.native.commands import ReadKey
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.tables.keys import PAIR_BYTES, TOMBSTONES_MAX, KeyTable, Pair
from waypost._server.registry.views.filtered_catalog import readable_chunks

pytestmark = pytest.mark.slow


def pair(key: str, revision: int, holder: str = "", value: bytes = b"v") -> Pair:
    return Pair(key, value, 0, 0, holder, revision, revision)


def listed(keys: KeyTable, prefix: str = "") -> list[str]:
    return [each.key for each in keys.under(prefix)]


def test_keys_are_listed_in_byte_order() -> None:
    keys = KeyTable()
    given_keys = ["b", "a/b", "a", "é", "a/", "\U0001f600", "\uffff", "B", "a/b/c", ""]
    for number, key in enumerate(given_keys, 1):
        keys.put(pair(key, number))

    assert listed(keys) == sorted(given_keys, key=str.encode)
    assert listed(keys, "a/") == ["a/", "a/b", "a/b/c"]
    assert listed(keys, "c") == []


def test_keys_in_many_chunks_are_found_and_removed() -> None:
    keys, rng, naive = KeyTable(), random.Random(3), dict[str, Pair]()
    for revision in range(1, 9_000):
        key = f"{rng.randrange(40):02}/{rng.randrange(400)}"
        naive[key] = pair(key, revision)
        keys.put(naive[key])
    assert len(keys._chunks) > 4
    assert listed(keys) == sorted(naive)
    assert all(keys.find(key) is each for key, each in naive.items())

    for prefix in ("07/", "1", "39/399", "no", "0", "2", "3"):
        expected = [key for key in sorted(naive) if key.startswith(prefix)]
        assert listed(keys, prefix) == expected
        assert keys.drop_under(prefix, 9_000) == expected
        for key in expected:
            del naive[key]
        assert listed(keys) == sorted(naive)
        assert len(keys) == len(naive)

    assert keys.size == sum(len(key) + 1 + PAIR_BYTES for key in naive)
    assert all(keys._chunks)


def test_chunks_being_read_are_isolated_from_later_writes() -> None:
    keys = KeyTable()
    for number in range(3_000):
        keys.put(pair(f"{number:04}", number + 1))
    keys.is_read = True
    chunks = keys.chunks()
    before = [each for chunk in chunks for each in chunk]

    keys.drop_under("1", 4_000)
    keys.drop("0005", 4_001)
    keys.put(pair("0006", 4_002))
    for number in range(2_000):
        keys.put(pair(f"0007{number}", 4_003))

    assert [each for chunk in chunks for each in chunk] == before


def test_forgotten_tombstones_raise_every_prefix_revision() -> None:
    keys = KeyTable()
    keys.put(pair("kept", 1))
    for number in range(TOMBSTONES_MAX + 1):
        keys.put(pair(f"gone/{number}", 2 + 2 * number))
        keys.drop(f"gone/{number}", 3 + 2 * number)

    assert keys.forgotten == 3 + 2 * (TOMBSTONES_MAX // 64 - 1)
    assert keys.revision_under("kept") == keys.forgotten
    assert keys.revision_under("gone/0") == keys.revision  # Its tombstone was forgotten.
    assert len(keys.tombstones()) <= TOMBSTONES_MAX


KEY_NAMES = ["a", "a/", "a/x", "a/x/1", "a/x/2", "a/y", "b", "b/x", "ab"]
KEYS = st.sampled_from(KEY_NAMES)
PREFIXES = ["", "a", "a/", "a/x", "a/x/", "a/x/1", "b", "b/", "zz", "ab"]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS),
        st.tuples(st.just("drop"), KEYS),
        st.tuples(st.just("tree"), st.sampled_from(PREFIXES)),
    ),
    max_size=40,
)


def content_of(keys: KeyTable, prefix: str) -> tuple[Pair, ...]:
    return tuple(keys.under(prefix))


@given(STEPS)
def test_prefix_revision_rises_with_every_change(
    steps: list[tuple[str, str]],
) -> None:
    keys = KeyTable()
    shown = dict.fromkeys(PREFIXES, ((), 0))

    for revision, (operation, key) in enumerate(steps, 1):
        if operation == "put":
            keys.put(pair(key, revision))
        elif operation == "drop":
            keys.drop(key, revision)
        else:
            keys.drop_under(key, revision)

        for prefix in PREFIXES:
            content, latest = content_of(keys, prefix), keys.revision_under(prefix)
            content_before, latest_before = shown[prefix]
            assert latest >= latest_before
            if content != content_before:
                assert latest == revision
                assert keys.has_changed_under(prefix, revision - 1)
            assert not keys.has_changed_under(prefix, latest)
            shown[prefix] = content, latest
            nearest = keys.nearest(prefix)
            assert prefix.startswith(nearest)
            assert content_of(keys, nearest) or not keys
            assert nearest == prefix or not content_of(keys, prefix[: len(nearest) + 1])


@given(STEPS)
def test_revision_of_a_prefix_does_not_depend_on_the_chunks(steps: list[tuple[str, str]]) -> None:
    def revisions(chunk_max: int) -> list[int]:
        keys, found = KeyTable(), list[int]()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("waypost._server.catalog.tables.keys._CHUNK_MAX", chunk_max)
            for revision, (operation, key) in enumerate(steps, 1):
                if operation == "put":
                    keys.put(pair(key, revision))
                else:
                    (keys.drop if operation == "drop" else keys.drop_under)(key, revision)
                found += map(keys.revision_under, PREFIXES)
        return found

    assert revisions(1) == revisions(2) == revisions(100)


PATTERNS = [f"{n}{key}{end}" for n in ("", "*/") for key in ("", *KEY_NAMES) for end in ("", "*")]


@given(st.lists(st.sampled_from(PATTERNS), max_size=5), st.sampled_from(["", "n"]), KEYS)
def test_viewer_gets_exactly_the_readable_keys(patterns: list[str], own: str, after: str) -> None:
    keys = KeyTable()
    for name in KEY_NAMES:
        keys.put(pair(f"/{name}", 1))
        keys.put(pair(f"n/{name}", 1))
    grants = Grants(keys=tuple(patterns[:2]), keys_read=tuple(patterns[2:]), namespace=own)
    viewer = Identity("viewer", grants, 1)

    for prefix in "", *(f"{n}/{each}" for n in ("", "n") for each in PREFIXES):
        readable = [key for key in listed(keys, prefix) if may(viewer, ReadKey(key))]
        for start in "", f"/{after}", f"n/{after}":
            chunks = readable_chunks(keys, viewer, prefix, start)
            found = [each.key for chunk in chunks for each in chunk]
            assert found == [key for key in readable if key > start]
