"""An overloaded node rejects list requests first and deregistrations last."""

import pytest

from waypost._server.registry.writes.admission import Admission, Kind
from waypost.errors import Overloaded

ORDER: list[Kind] = ["list", "watch", "register", "deregister"]


def test_all_kinds_are_admitted_under_low_load() -> None:
    for kind in ORDER:
        Admission(100, 1000).admit(kind, 10, 100)


@pytest.mark.parametrize("waiting", range(0, 120, 5))
def test_admission_follows_priority_order_at_any_load(waiting: int) -> None:
    admission = Admission(100, 10**9)

    admitted = [_is_admitted(admission, kind, waiting) for kind in ORDER]

    assert admitted == sorted(admitted)


def test_waiting_bytes_count_toward_the_limit() -> None:
    with pytest.raises(Overloaded, match="KiB"):
        Admission(100, 1000).admit("deregister", 1, 1000)


def _is_admitted(admission: Admission, kind: Kind, waiting: int) -> bool:
    try:
        admission.admit(kind, waiting, 0)
    except Overloaded:
        return False
    return True
