from tests.unit.client.conftest import address  # noqa: F401
