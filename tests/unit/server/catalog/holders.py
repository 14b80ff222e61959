"""Write to a catalog as an identity, and read the tokens of the identity ``api``."""

from waypost._base.protocol.native.commands import ActFor, Command, LogBatch, Refused
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog


def write(catalog: Catalog, author: str, command: Command, at_ms: int = 1) -> str:
    """Apply a command without the checks of an API, and return the code of its refusal or ""."""
    identity = catalog.identities.by_name.get(author)
    part: list[Command] = [ActFor(author, identity.generation if identity else 0), command]
    [[outcome]] = apply_entry(catalog, catalog.revision + 1, LogBatch(at_ms, [part])).outcomes
    return outcome.code if isinstance(outcome, Refused) else ""


def tokens(catalog: Catalog, name: str = "api") -> set[bytes]:
    return {each.sha256 for each in catalog.identities.by_name[name].credentials}


def stamp(catalog: Catalog) -> str:
    return catalog.identities.by_name["api"].stamp
