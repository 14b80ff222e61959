"""Checks what clients saw: pure functions from a history to a verdict.

``operations`` defines a history, and ``models`` what a registry may answer.  ``witness`` checks
hundreds of thousands of operations by the log indexes in the answers.  ``wgl`` is slower and does
not trust these indexes.  ``session_guarantees`` and ``watch_order`` check what is promised to a
single client.  ``minimise`` reduces a failing history, and ``timeline`` draws it.
"""
