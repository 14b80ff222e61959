from waypost.integrations.httpx import *  # noqa: F403
