import pytest

from waypost._client.registration import made_up_id
from waypost.model import Instance, validate_instance_id


@pytest.mark.parametrize("service", ["orders", "订单", "_orders", "@" * 200])
def test_generated_id_is_valid_for_any_service_name(service: str) -> None:
    validate_instance_id(made_up_id(Instance(service, "", "::1", 80)))
