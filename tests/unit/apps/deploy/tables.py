"""The tables of the programs that the tests deploy. Few programs keep a test quick."""

import json


def service(name: str, on: str = "m1", **keys: object) -> str:
    """Return the table of a service on some machines, or on "all"."""
    return _table(f"services.{name}.run", on, keys)


def worker(name: str, on: str = "m1", **keys: object) -> str:
    return _table(f"workers.{name}", on, keys)


def job(name: str, on: str = "m1", **keys: object) -> str:
    return _table(f"jobs.{name}", on, keys)


def timer(name: str, on: str = "m1", **keys: object) -> str:
    return job(name, on, **{"schedule": "03:00", **keys})


def database(on: str = "m1", version: str = "7", **keys: object) -> str:
    """Return the service db. The fleet fails a test in which it runs twice."""
    return service("db", on, data=True, version=version, **keys)


def _table(path: str, on: str, keys: dict[str, object]) -> str:
    values: dict[str, object] = {"command": "true", **keys}
    if on:
        values["machines"] = on if on == "all" else on.split()
    return "".join(f"{path}.{key} = {json.dumps(value)}\n" for key, value in values.items())
