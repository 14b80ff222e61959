"""What a registry tells people about itself, for the console and the terminal.  It changes nothing.

``past`` answers from the history, and ``overview`` says what is wrong now.  ``agreement`` and
``consumers`` are what each node notes in memory, and ``node_reports`` gathers that from all nodes.
"""
