"""The event loop, and the scheduling of work on it."""
