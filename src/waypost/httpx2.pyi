from waypost.integrations.httpx2 import *  # noqa: F403
