"""Lets the web pages of the origins in `--cors` use the API, and no others."""

from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request


def _parse_origins(setting: str) -> list[str]:
    return [origin.strip() for origin in setting.split(",") if origin.strip()]


def cors_middleware(setting: str) -> list[Middleware]:
    """Return the middleware for a comma-separated list of origins, or none for an empty list."""
    if not (origins := _parse_origins(setting)):
        return []
    return [
        Middleware(CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=["*"])
    ]


def is_from_foreign_page(request: Request, setting: str) -> bool:
    """Whether a web page sent the request that is neither the node's own nor listed in `setting`.

    This relies on the `Sec-Fetch-*` headers, which browsers send only to loopback and over TLS.
    """
    headers = request.headers
    if headers.get("sec-fetch-site") not in ("cross-site", "same-site"):
        return False
    if request.scope["path"] == "/" and headers.get("sec-fetch-dest") == "document":
        return False  # Somebody follows a link to the node's page.
    # An image or a frame names no origin, and a page's `fetch` always does. Desktop apps and
    # extensions name none either, or one with a scheme of their own.
    default_origin = "" if headers.get("sec-fetch-mode") == "cors" else "null"
    origin = headers.get("origin", default_origin)
    is_page = origin == "null" or origin.startswith(("http:", "https:"))
    allowed = _parse_origins(setting)
    return is_page and origin not in allowed and "*" not in allowed
