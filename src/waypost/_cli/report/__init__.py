"""The command ``waypost report``, which turns a gateway's access log into traffic reports.

``line_reader`` takes the lines from standard input, ``access_log`` parses and counts them, and
``command`` sends the counts to the registry.
"""
