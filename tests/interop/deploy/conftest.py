from tests.support.callers import reset_shared_clients  # noqa: F401
