"""Show one service through every API, with real clients. Run it with ``make demo-apis``."""
