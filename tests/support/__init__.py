"""The helpers that all kinds of tests share."""
