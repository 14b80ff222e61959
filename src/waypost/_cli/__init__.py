"""The ``waypost`` command: its options, its output and its exit codes.

A command's module is named after the command, and a larger command has a folder. For
``waypost resolve orders``, this happens:

1. ``main`` finds the command in its table, and imports only that module. ``option_rules`` refuses
   the options that would have no effect together.
2. The decorator in ``client_commands`` adds the common ``options``, connects to the registry, and
   calls the coroutine in ``resolve``. A command that sends its own requests calls ``run`` there.
3. The command prints through ``output``: a table on a terminal, and JSON in a pipe.
4. An error becomes one line on stderr, and a code from ``exits``.

Every start pays for its imports. ``main`` therefore imports no command, and a command imports heavy
modules (asyncio, rich, the server) lazily.

The docstring of a command is its ``--help``, and its section in docs/reference/cli.md.
"""
