"""Secrets, malformed connection strings that contain them, and the search for a leak."""

from waypost._base.protocol.access.identities import token_of

TOKEN = token_of(bytes(range(100, 132)))
OWN_TOKEN = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
JWT = "eyJhbGciOiJFUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJzaG9wOm9yZGVycyJ9.c2lnbmF0dXJlLW9mLWl0"
REGISTRY = "127.0.0.1:8300#" + "0" * 32

MALFORMED = [
    "static:a=127.0.0.1:1,{}@" + REGISTRY,
    "static:a=127.0.0.1:1,jwt:{}@" + REGISTRY,
    "{}@static:a=127.0.0.1:1",
    "{}",
    "{}#" + "0" * 32,
    "@{}",
    "127.0.0.1:1,{}",
    "@{}@" + REGISTRY,
    "http://{}@" + REGISTRY,
    "consul://user:{}@127.0.0.1",
    "'{}@" + REGISTRY + "'",
]


def reveals(text: str, secret: str) -> bool:
    return any(secret[at : at + 12] in text for at in range(len(secret) - 11))
