"""The example app of docs/deploy.md. It records each POST, and fails while a flag file exists."""

import os


def status_for(body: bytes) -> int:
    if body:
        with open("posts", "ab") as posts:
            posts.write(body + b"\n")
    return 503 if os.path.exists(f"failing-{os.environ['PORT']}") else 200
