"""The command ``waypost report``, which turns a gateway's access log into traffic reports."""
