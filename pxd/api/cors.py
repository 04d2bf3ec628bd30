"""Lets the web pages of the origins in `--cors` use the API."""

from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware


def cors_middleware(setting: str) -> list[Middleware]:
    """The middleware for a comma-separated list of origins; none if it is empty."""
    origins = [origin.strip() for origin in setting.split(",") if origin.strip()]
    if not origins:
        return []
    return [
        Middleware(CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=["*"])
    ]
