"""The audit log of changes and the access log of one node.

``trail`` turns the applied entries and the events of clients into lines, which ``line_files``
stores.
"""
