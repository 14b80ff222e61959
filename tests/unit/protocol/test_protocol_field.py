"""Users see the field ``protocol``, while audit files and native frames keep its original key."""

import json

import msgspec

from waypost._protocol.diagnostics import PastChange, PastChanges, decode_history, encode_history
from waypost._protocol.json_views import audit_line_view, instance_view
from waypost.model import Instance, Record


def test_native_history_keeps_the_original_key() -> None:
    meta = {"a": "b", "protocol": "grpc", "door": "front"}
    record = Record(
        Instance("web", "web-1", "127.0.0.1", 80, meta=meta), "passing", 0, "", False, "", 7
    )
    change = PastChange(7, 1000, "up", "http", "ann", "127.0.0.1", instance_view(record))
    page = PastChanges([change], before=7, is_complete=False)

    encoded = encode_history(page)

    (sent,) = json.loads(encoded)["changes"]
    assert list(sent) == ["revision", "time_ms", "kind", "door", "by", "address", "instance"]
    assert sent["instance"]["meta"] == meta
    assert decode_history(encoded) == page
    assert json.loads(msgspec.json.encode(change))["protocol"] == "http"


def test_audit_line_view_renames_only_the_field() -> None:
    values = {"time": "t", "by": ',"door":', "door": "http", "about": ["door"]}

    shown = json.loads(audit_line_view(msgspec.json.encode(values)))

    assert shown == {"time": "t", "by": ',"door":', "protocol": "http", "about": ["door"]}
