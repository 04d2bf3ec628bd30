"""Lets the web pages of the origins in `--cors` use the API, and no others."""

from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request


def _origins(setting: str) -> list[str]:
    return [origin.strip() for origin in setting.split(",") if origin.strip()]


def cors_middleware(setting: str) -> list[Middleware]:
    """The middleware for a comma-separated list of origins; none if it is empty."""
    if not (origins := _origins(setting)):
        return []
    return [
        Middleware(CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=["*"])
    ]


def is_from_foreign_page(request: Request, setting: str) -> bool:
    """Whether the browser says that a web page sent this which is neither the node's nor among the
    origins of `setting`. Browsers say so only to loopback and over TLS."""
    headers = request.headers
    if headers.get("sec-fetch-site") not in ("cross-site", "same-site"):
        return False
    if request.scope["path"] == "/" and headers.get("sec-fetch-dest") == "document":
        return False  # Somebody follows a link to the node's page.
    # An image or a frame names no origin, and a page's `fetch` always does. Desktop apps and
    # extensions name none either, or one with a scheme of their own.
    origin = headers.get("origin", "" if headers.get("sec-fetch-mode") == "cors" else "null")
    is_page = origin == "null" or origin.startswith(("http:", "https:"))
    return is_page and not {origin, "*"} & set(_origins(setting))
