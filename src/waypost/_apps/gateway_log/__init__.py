"""Turns a gateway's access log into traffic reports, which ``waypost report`` sends.

``line_reader`` takes the lines from standard input, and ``access_log`` parses and counts them.
"""
