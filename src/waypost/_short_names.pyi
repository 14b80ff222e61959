# The integrations as attributes of ``waypost``. PyInstaller would bundle them all if a module had
# these imports.

from waypost.integrations import aiohttp as aiohttp
from waypost.integrations import asgi as asgi
from waypost.integrations import celery as celery
from waypost.integrations import grpc as grpc
from waypost.integrations import gunicorn as gunicorn
from waypost.integrations import httpx as httpx
from waypost.integrations import httpx2 as httpx2
from waypost.integrations import otel as otel
from waypost.integrations import requests as requests
from waypost.integrations import urllib3 as urllib3
from waypost.integrations import wsgi as wsgi
