"""Pure functions that check the history of operations that clients observed.

``operations`` defines a history, and ``models`` defines the valid responses. ``witness`` uses the
log indexes in the responses to check large histories quickly. ``wgl`` is slower but does not trust
those indexes. ``session_guarantees`` and ``watch_order`` check per-client guarantees. ``minimise``
shrinks a failing history, and ``timeline`` renders it.
"""
