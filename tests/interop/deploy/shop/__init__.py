"""The deployment guide's example app. It records requests, and fails while a flag file exists."""

import os


def status_for(body: bytes) -> int:
    open(f"served-{os.environ['PORT']}", "w").close()
    if body:
        with open("posts", "ab") as posts:
            posts.write(body + b"\n")
    return 503 if os.path.exists(f"failing-{os.environ['PORT']}") else 200
