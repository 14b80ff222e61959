"""Check the examples and offsets in the log format documentation against the code."""

import re
import struct

import pytest

from tests.support.paths import ROOT
from waypost._consensus.core.contract import Ballot, HardState, SnapshotMeta
from waypost._consensus.storage import records

PAGE = (ROOT / "design/wal-format.md").read_text()
ROW = re.compile(r"^\| (\d+) \| (\d+) \| ([\w.]+) \|", re.MULTILINE)
EXAMPLES = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("number", range(len(EXAMPLES)))
def test_example_runs(number: int) -> None:
    exec(compile(EXAMPLES[number], f"wal-format.md example {number}", "exec"), {})


def test_page_has_examples() -> None:
    assert len(EXAMPLES) == 3


def test_segment_head_offsets_match_the_code() -> None:
    data = records.encode_head(
        records.SegmentHead(
            cluster=0xC1,
            node=0xA2,
            number=0xB3,
            segment=0xB4,
            first=0xB5,
            chain=0xB6,
            hard=HardState(Ballot(1, 2, 3), Ballot(4, 5, 6), 0xB7, True),
            snap=SnapshotMeta(0xB8, Ballot(7, 8, 9), 1, 0xB9),
            previous=0xBA,
            previous_end=0xBB,
            durable_end=0xBC,
            size=0xBD,
        )
    )
    expected = {
        "version": 3,
        "cluster": 0xC1,
        "number": 0xB3,
        "segment": 0xB4,
        "node": 0xA2,
        "first": 0xB5,
        "chain": 0xB6,
        "commit": 0xB7,
        "suspect": 1,
        "snap.index": 0xB8,
        "snap.kind": 1,
        "snap.chain": 0xB9,
        "previous": 0xBA,
        "previous_end": 0xBB,
        "durable_end": 0xBC,
        "size": 0xBD,
    }
    table = PAGE.split("## Segments")[1].split("## Batches")[0]
    rows = {name: (int(offset), int(size)) for offset, size, name in ROW.findall(table)}

    for name, value in expected.items():
        offset, size = rows[name]
        assert int.from_bytes(data[offset : offset + size], "little") == value, name
    for name, ballot in (
        ("promised", (1, 2, 3)),
        ("accepted", (4, 5, 6)),
        ("snap.ballot", (7, 8, 9)),
    ):
        assert struct.unpack_from("<QQI", data, rows[name][0]) == ballot
