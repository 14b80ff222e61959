from waypost.integrations.aiohttp import *  # noqa: F403
