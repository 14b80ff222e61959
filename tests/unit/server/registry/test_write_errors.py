"""A request that became several commands reports each refusal that matters to its client."""

import pytest

from waypost._base.protocol.native.commands import Deregister, Refused
from waypost._server.registry.writes.errors import require_applied
from waypost.errors import Denied, UnknownInstance


def test_removal_may_find_nothing_but_must_be_allowed() -> None:
    removal = Deregister("orders", "o1")

    require_applied([removal], [Refused(UnknownInstance.code, "It is gone.")])
    with pytest.raises(Denied):
        require_applied([removal], [Refused(Denied.code, "A token is needed.")])
