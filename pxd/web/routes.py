"""Serves the web page at `/`, and its assets and endpoints under `/page/`.

The browser may run and load nothing but these files, so that text from a model or from
another node can do no harm even if it got into the page as HTML.

Only browsers get the page at `/`. Other clients get the response of `/health` there.
"""

__lazy_modules__ = ["segno"]

import base64
import hashlib
import os
import shlex
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
import segno
import trio
from jinja2 import DictLoader, Environment, StrictUndefined
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import Receive, Scope, Send

from pxd.api.access.callers import get_caller
from pxd.api.access.model_permissions import usable_models
from pxd.api.access.private_names import list_hidden_names
from pxd.api.access.rules import (
    AUTH_CHALLENGE_HEADERS,
    CONTROL,
    PUBLIC,
    READ,
    RENDER,
    UPLOAD,
    Endpoint,
    RuledRoute,
)
from pxd.api.access.sign_in import SESSION_S, SignIn, cookie_name, is_encrypted
from pxd.api.daemon import Daemon
from pxd.api.errors import NO_STORE_HEADERS, ApiError, json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.parsing.fields import decode_body
from pxd.api_types.inference import MAX_BODY
from pxd.api_types.operations import NewApiKey
from pxd.api_types.search import SearchResult
from pxd.api_types.usage import RECENT_DAYS
from pxd.bounds import DECODE_ERRORS, MAX_COUNT
from pxd.chat.images.image_limits import MAX_FILE_BYTES, MAX_PIXELS
from pxd.cluster.api_keys import MAX_KEY_MODELS
from pxd.cluster.model_settings import FIELDS, LOAD_FIELDS
from pxd.settings import Settings, default_data_dir
from pxd.text import TextError, decode_user_text
from pxd.views import usage
from pxd.views.agents import format_context_warning
from pxd.views.formats import (
    format_estimate,
    format_invite_code,
    format_rate,
    format_size,
    sanitize,
    sanitize_multiline,
)
from pxd.views.messages import for_guest, sanitize_message
from pxd.views.model_settings import (
    PRECEDENCE_NOTE,
    build_setting_rows,
    explain_unreadable_defaults,
)
from pxd.views.sharing import describe_sharing
from pxd.web.agents import AgentsQuery, build_agent_cards, list_offered_models
from pxd.web.dashboard_cache import DashboardCache, Viewer
from pxd.web.guides import Guides
from pxd.web.markdown_process import MarkdownRenderer
from pxd.web.pdf_process import MAX_PDF_BYTES, MAX_TEXT_BYTES, PdfError, PdfExtractor
from pxd.wire import MAX_IMAGES

STATIC = Path(__file__).parent / "static"
KATEX = Path(__file__).parent / "katex"
TEMPLATES = Path(__file__).parent / "templates"
MAX_QR_LINK_CHARS = 512
MAX_RECOMMENDATIONS = 5
MAX_HUB_RESULTS = 10
MAX_USAGE_LINES = 300

ADD_SLASH_SCRIPT = "if (!location.pathname.endsWith('/')) location.pathname += '/'"
"""The only inline script. Some proxies serve the page at /pxd, too, where no relative URL works."""
_ADD_SLASH_HASH = base64.b64encode(hashlib.sha256(ADD_SLASH_SCRIPT.encode()).digest()).decode()

HEADERS = {
    "content-security-policy": (
        f"default-src 'none'; script-src 'self' 'sha256-{_ADD_SLASH_HASH}'; style-src 'self'; "
        "img-src 'self' blob:; font-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'"
    ),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    # Kept, but asked for again each time: after an update nobody sees the old page.
    "cache-control": "no-cache",
}
ATTACHMENT_LIMITS = {
    "pixels": MAX_PIXELS,
    "bytes": MAX_FILE_BYTES,
    "count": MAX_IMAGES,
    "body": MAX_BODY,
    "pdf": MAX_PDF_BYTES,
    "text": MAX_TEXT_BYTES,
}
"""The limits on attachments, which `static/image_formats.js` reads."""
ENCODINGS = {
    "Windows-1252": "Western European",
    "Windows-1250": "Central European",
    "Windows-1257": "Baltic",
    "Windows-1251": "Cyrillic",
    "Windows-1253": "Greek",
    "Windows-1254": "Turkish",
    "Windows-1255": "Hebrew",
    "Windows-1256": "Arabic",
    "Windows-1258": "Vietnamese",
    "CP874": "Thai",
    "GB18030": "Simplified Chinese",
    "Big5-HKSCS": "Traditional Chinese",
    "CP932": "Japanese",
    "CP949": "Korean",
    "CP850": "Western European, DOS",
    "CP852": "Central European, DOS",
    "CP866": "Cyrillic, DOS",
    "MacRoman": "Western European, Mac",
}
"""What a user can choose for an attached file that is not Unicode."""
_MEDIA_TYPES = {
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}


class MarkdownText(msgspec.Struct):
    text: Annotated[str, msgspec.Meta(max_length=128 << 10)]


class PdfUpload(msgspec.Struct):
    pdf: bytes


class TextUpload(msgspec.Struct):
    file: Annotated[bytes, msgspec.Meta(max_length=MAX_TEXT_BYTES)]
    languages: Annotated[
        list[Annotated[str, msgspec.Meta(max_length=64)]], msgspec.Meta(max_length=64)
    ] = []
    encoding: str = ""


def page_routes(daemon: Daemon, sign_in: SignIn, fallback: Endpoint) -> list[RuledRoute]:
    """Return the page's routes, for `create_app`. See `Page.routes`."""
    return Page(daemon, sign_in).routes(fallback)


def _load_templates(settings: Settings) -> Environment:
    templates = Environment(
        # Read all files now, because an update may replace them while this daemon runs.
        loader=DictLoader(
            {file.name: file.read_text(encoding="utf-8") for file in TEMPLATES.iterdir()}
        ),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters |= {
        "sanitize": sanitize,
        "sanitize_multiline": sanitize_multiline,
        "sanitize_message": sanitize_message,
        "for_guest": for_guest,
        "to_builtins": msgspec.to_builtins,
        "gib": format_size,
        "rate": format_rate,
        "rough": format_estimate,
        "iso_time": lambda timestamp: datetime.fromtimestamp(timestamp, UTC).isoformat(),
    }
    templates.globals |= {
        "settings": settings,
        "is_guest": False,
        "add_slash": ADD_SLASH_SCRIPT,
        "max_key_models": MAX_KEY_MODELS,
        "max_count": MAX_COUNT,
        "attachment_limits": ATTACHMENT_LIMITS,
    }
    return templates


class Page:
    """The handlers of the page's routes. Most respond with a fragment of HTML."""

    def __init__(self, daemon: Daemon, sign_in: SignIn) -> None:
        self._daemon = daemon
        self._sign_in = sign_in
        self._templates = _load_templates(daemon.settings)
        self._dashboard = DashboardCache(daemon, self._templates)
        # Slow Markdown must not use up the threads that the rest of the daemon needs.
        self._markdown_limiter = trio.CapacityLimiter(2)
        self._renderer = MarkdownRenderer()
        self._pdf_extractor = PdfExtractor()

    def routes(self, fallback: Endpoint) -> list[RuledRoute]:
        """Return all routes. `fallback` serves the clients at `/` that are not browsers."""

        async def root(request: Request) -> Response:
            if _is_browser(request):
                return await self.page(request)
            return await fallback(request)

        files = [file for file in STATIC.iterdir() if file.suffix in _MEDIA_TYPES]
        guides = Guides(
            self._templates.get_template("guide.html"), self._renderer.render_guide, HEADERS
        )
        katex = {
            str(file.relative_to(KATEX)): _static_endpoint(file)
            for file in KATEX.rglob("*")
            if file.suffix in _MEDIA_TYPES
        }

        async def katex_file(request: Request) -> Response:
            if endpoint := katex.get(request.path_params["name"]):
                return await endpoint(request)
            raise ApiError(404, "The page has no such file")

        return [
            *guides.routes(),
            _RootRoute(root, self._templates.get_template("sign_in.html").render()),
            RuledRoute("/page/whole", self.page, READ),
            RuledRoute("/page/cluster", self.cluster, READ),
            RuledRoute("/page/markdown", self.markdown, RENDER, "POST"),
            RuledRoute("/page/pdf", self.pdf_text, UPLOAD, "POST"),
            RuledRoute("/page/text", self.file_text, UPLOAD, "POST"),
            RuledRoute("/page/agents", self.agents, RENDER, "POST"),
            RuledRoute("/page/enter", self.enter, PUBLIC),
            RuledRoute("/page/leave", self.leave, CONTROL, "POST"),
            RuledRoute("/page/doctor", self.doctor, CONTROL),
            RuledRoute("/page/invite", self.invite, CONTROL),
            RuledRoute("/page/search", self.search, CONTROL),
            RuledRoute("/page/local-models", self.local_models, CONTROL),
            RuledRoute("/page/recommendations", self.recommendations, CONTROL),
            RuledRoute("/page/keys", self.keys, CONTROL),
            RuledRoute("/page/new-key", self.new_key, CONTROL, "POST"),
            *(RuledRoute(f"/page/{file.name}", _static_endpoint(file), PUBLIC) for file in files),
            RuledRoute("/page/katex/{name:path}", katex_file, PUBLIC),
            RuledRoute("/page/model-settings", self.model_settings, CONTROL),
        ]

    async def page(self, request: Request) -> Response:
        return await self._serve_dashboard(request, "page.html")

    async def cluster(self, request: Request) -> Response:
        """Serve the parts of the page that show the cluster's state."""
        return await self._serve_dashboard(request, "cluster.html")

    async def _serve_dashboard(self, request: Request, template: str) -> Response:
        state = request.state
        viewer = Viewer(
            state.is_guest,
            state.may_see_paths,
            get_caller(request).may_manage,
            list_hidden_names(request),
        )
        html = await self._dashboard.render(template, viewer)
        return _respond_with_etag(request, html.encode(), "text/html")

    async def search(self, request: Request) -> Response:
        """Search for models. A path, link or exact name is also offered as it was typed."""
        words = request.query_params.get("words", "").strip()[:256]
        result = SearchResult([])
        # A path on this machine is private, and must not be sent to the hub.
        is_location = words.startswith(("/", "~", ".", "http://", "https://"))
        if not is_location and any(character.isalnum() for character in words):
            result = await self._daemon.search_models(words, MAX_HUB_RESULTS)
        is_exact = "/" in words or ":" in words
        is_listed = any(model.name == words for model in result.models)
        source = os.path.expanduser(words) if is_exact and not is_listed else None
        return self._html("search_results.html", result=result, source=source)

    async def local_models(self, _: Request) -> Response:
        return self._html("local_models.html", models=await self._daemon.local_models())

    async def recommendations(self, _: Request) -> Response:
        """Serve the best few chat models that fit."""
        models = await self._daemon.recommendations()
        fitting = [model for model in models if not model.missing and not model.encoder]
        return self._html("recommendations.html", models=fitting[:MAX_RECOMMENDATIONS])

    async def model_settings(self, request: Request) -> Response:
        """Serve the form for the settings of a model."""
        view = await self._daemon.model_settings.show(request.query_params.get("model", "")[:256])
        shared = LOAD_FIELDS if view.variant_of else ()
        return self._html(
            "model_settings.html",
            view=view,
            rows=build_setting_rows(view),
            note=f"{PRECEDENCE_NOTE} {explain_unreadable_defaults(view)} {view.ignored}",
            fields={name: field for name, field in FIELDS.items() if name not in shared},
        )

    async def markdown(self, request: Request) -> Response:
        text = decode_body(await read_json_body(request), MarkdownText).text
        rendered = await trio.to_thread.run_sync(
            self._renderer.render, text, limiter=self._markdown_limiter
        )
        return json_response(rendered, headers=HEADERS)

    async def pdf_text(self, request: Request) -> Response:
        try:
            # `decode_body` would apply its limit for text to the file.
            upload = msgspec.json.decode(await read_json_body(request), type=PdfUpload)
        except DECODE_ERRORS as error:
            raise ApiError(400, "Send the file in base64, as `pdf`", param="pdf") from error
        try:
            text = await self._pdf_extractor.extract(upload.pdf, get_caller(request).name)
        except PdfError as error:
            raise ApiError(400, str(error), param="pdf") from error
        return json_response(text, headers=HEADERS | NO_STORE_HEADERS)

    async def file_text(self, request: Request) -> Response:
        """Decode an attached file. The error `not_text` lets the page try it as an image."""
        upload = decode_body(await read_json_body(request), TextUpload)
        if upload.encoding and upload.encoding not in ENCODINGS:
            raise ApiError(400, "encoding: the page does not offer it", param="encoding")
        try:
            decoded = await trio.to_thread.run_sync(
                decode_user_text, upload.file, upload.languages, upload.encoding
            )
        except TextError as error:
            raise ApiError(400, f"file: {error}", param="file", code="not_text") from error
        reply = {"text": decoded.text, "notice": decoded.notice, "encodings": ENCODINGS}
        return json_response(reply, headers=HEADERS | NO_STORE_HEADERS)

    async def enter(self, request: Request) -> Response:
        """Sign in the browser that opens the link of `pxd open`."""
        try:
            session = await self._sign_in.redeem_link_code(
                request, request.query_params.get("code", "")
            )
        except ApiError as error:
            return self._html("refused.html", error.status, reason=error.message)
        # Nobody but the browser sees what follows the `#`.
        response = RedirectResponse(f"../#signed-in={session.key}", 303, HEADERS | NO_STORE_HEADERS)
        response.set_cookie(
            cookie_name(request),
            session.cookie,
            max_age=SESSION_S,
            secure=is_encrypted(request),
            httponly=True,
            samesite="strict",
        )
        return response

    async def leave(self, request: Request) -> Response:
        """Sign the browser out."""
        await read_json_body(request)  # It is empty, but this enforces the route's rule.
        await self._sign_in.sign_out(request)
        response = json_response({}, headers=HEADERS | NO_STORE_HEADERS)
        response.delete_cookie(cookie_name(request))
        return response

    async def agents(self, request: Request) -> Response:
        query = decode_body(await read_json_body(request), AgentsQuery)
        status = await self._daemon.status_with_speeds()
        needs_key = get_caller(request).needs_key
        models = await list_offered_models(self._daemon, status, usable_models(request, status))
        default = models[0] if models else None
        model = next((view for view in models if view.name == query.model), default)
        # Whether the browser uses the node's local URL, and so presumably runs on its machine.
        is_here = query.url.replace("//localhost:", "//127.0.0.1:") == status.http
        # `pxd launch` looks for a node in the default data directory.
        is_here &= self._daemon.settings.data_dir == default_data_dir()
        cards = (
            build_agent_cards(model, query.url, needs_key=needs_key, is_here=is_here)
            if model
            else []
        )
        return self._html(
            "agents.html",
            url=query.url,
            models=models,
            model=model,
            cards=cards,
            warning=format_context_warning("a coding agent", model) if model else "",
            needs_key=needs_key,
            is_guest=request.state.is_guest,
        )

    async def new_key(self, request: Request) -> Response:
        """Lay out the key that the page has just made."""
        key = decode_body(await read_json_body(request), NewApiKey)
        if len(key.link) > MAX_QR_LINK_CHARS:
            raise ApiError(400, "The link is too long for a QR code", param="link")
        fields = msgspec.structs.asdict(key)
        return self._html("new_key.html", **fields, qr_code=_qr_code(key.link))

    async def keys(self, _: Request) -> Response:
        sharing = self._daemon.sharing.status()
        report = await self._daemon.operations.usage.report(only_recent=True)
        newest_first = sorted(report.usage, key=lambda row: row.day, reverse=True)
        return self._html(
            "keys.html",
            api_keys=self._daemon.api_keys.views(report),
            sharing=sharing,
            sentences=describe_sharing(sharing),
            num_days=RECENT_DAYS,
            totals=usage.list_usage_by_key(report.usage),
            days=usage.list_usage_by_day(newest_first),
            max_lines=MAX_USAGE_LINES,
            headers=usage.COUNT_HEADERS,
            warnings=usage.list_usage_warnings(report),
            note=usage.COUNTS_NOTE,
            budgets=[usage.describe_budget(budget) for budget in report.budgets],
        )

    async def doctor(self, _: Request) -> Response:
        return self._html("doctor.html", report=await self._daemon.doctor())

    async def invite(self, _: Request) -> Response:
        ticket = self._daemon.ticket()
        invitation = self._daemon.invite()
        return self._html(
            "invite.html",
            raw_code=invitation.code,
            code=format_invite_code(invitation.code),
            addresses=[shlex.quote(address) for address in invitation.at],
            ticket=ticket,
            qr_code=_qr_code(ticket),
        )

    def _html(self, template: str, status: int = 200, /, **values: object) -> Response:
        """Render a template into a response that browsers must not cache."""
        rendered = self._templates.get_template(template).render(values)
        return Response(rendered, status, HEADERS | NO_STORE_HEADERS, "text/html")


class _RootRoute(RuledRoute):
    """The route `/`. If a browser lacks a required API key, it gets a page that asks for one."""

    def __init__(self, endpoint: Endpoint, sign_in_html: str) -> None:
        super().__init__("/", endpoint, READ)
        self._sign_in_html = sign_in_html

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        if _is_browser(request) and not self.is_authenticated(request):
            headers = HEADERS | NO_STORE_HEADERS | AUTH_CHALLENGE_HEADERS
            await Response(self._sign_in_html, 401, headers, "text/html")(scope, receive, send)
        else:
            await super().handle(scope, receive, send)


def _is_browser(request: Request) -> bool:
    return "text/html" in request.headers.get("accept", "") and request.method == "GET"


def _qr_code(text: str) -> str:
    return segno.make(text, error="l", micro=False).svg_inline(omitsize=True)


def _static_endpoint(path: Path) -> Endpoint:
    content = path.read_bytes()
    media_type = _MEDIA_TYPES[path.suffix]

    async def respond(request: Request) -> Response:
        return _respond_with_etag(request, content, media_type)

    return respond


def _respond_with_etag(request: Request, content: bytes, media_type: str) -> Response:
    """Respond with `content`, or with 304 if the browser's ETag matches."""
    tag = f'"{hashlib.blake2b(content, digest_size=12).hexdigest()}"'
    headers = {**HEADERS, "etag": tag, "vary": "accept"}
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers, media_type=media_type)
