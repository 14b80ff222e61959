"""Send the problems of ``waypost status`` to a chat. Only ``--notify-url-file`` imports this.

Every node that has the option works in *rounds*, which need neither a leader nor a quorum:

1. It reads its URL again (``destination``).
2. It exchanges its state with the other nodes. All of them thereby choose the same *sender*, and
   keep the newest *ledgers*, which record what has been seen and announced (``rounds``).
3. The sender collects the problems of all nodes (``survey``), and updates a ledger (``ledger``).
4. If problems have lasted for their delays or have ended, it sends one message (``message``).
"""
