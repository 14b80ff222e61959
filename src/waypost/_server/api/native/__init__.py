"""The native API, a framed TCP protocol used by the client libraries and the CLI.

``server`` accepts connections, ``connection`` reads their frames, and ``handler`` passes each
request to the module for its kind. Most requests that may have to wait receive a PIECE frame, the
general response whose body depends on the request.
"""
