import pytest

from waypost._client.registration import made_up_id
from waypost.model import validate_instance_id


@pytest.mark.parametrize("service", ["orders", "订单", "_orders", "@" * 200, "a" * 200, "team/"])
def test_generated_id_is_valid_and_short_for_any_service_name(service: str) -> None:
    made_up = made_up_id(service, 65535)
    validate_instance_id(made_up)
    assert len(made_up) < 30
    assert made_up != made_up_id(service, 65535)


def test_generated_id_omits_the_namespace() -> None:
    assert made_up_id("staging/orders", 80).startswith("orders-80-")
