from tests.unit.integrations.conftest import shared_clients_end_with_the_test  # noqa: F401
