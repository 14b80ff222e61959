"""Tells from an application's record whether a deploy is in progress."""

from typing import Final

from waypost._protocol.native.applications import WRITE_INTERVAL_S
from waypost._server.catalog.state import StoredApplication

DEPLOY_SILENCE_MS: Final = round(4 * WRITE_INTERVAL_S * 1000)
"""The time without a write after which a deploy counts as interrupted. A few writes may fail."""


def is_deploying(stored: StoredApplication, now_ms: int) -> bool:
    """Return True if a deploy has begun, and has neither ended nor been interrupted."""
    # A deploy rewrites the record regularly, so an old record means that it was interrupted.
    # A deploy cannot write while it stops a program, which may take up to ``stop_ms``.
    is_recent = now_ms - stored.written_ms < DEPLOY_SILENCE_MS + stored.record.stop_ms
    return stored.record.is_deploying and is_recent
