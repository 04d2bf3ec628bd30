"""Turns errors into HTTP responses in the format of OpenAI's API."""

import logging
from collections.abc import Mapping
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, ExceptionHandler, Message, Receive, Scope, Send

from pxd.admin.operations.find_node import NodeCallError
from pxd.admin.operations.replicated_state import AccessError
from pxd.api_types.inference import CAUSE_HEADER, RENEWAL_HEADER, ErrorCause, infer_cause
from pxd.cluster.model_choice import ChoiceError
from pxd.serving.requests.generation import (
    BudgetExceeded,
    CannotLoad,
    ContextExceeded,
    DeadlineExceeded,
    EngineFailed,
    GenerationFailed,
    InvalidRequest,
    KeyRevoked,
    LoadForbidden,
    NotReady,
    Overloaded,
    RequestCancelled,
    RequestError,
    UnknownModel,
)
from pxd.views.messages import NEXT_LINE, for_guest, with_lines
from pxd.views.paths import hide_paths

log = logging.getLogger(__name__)

INVALID_REQUEST_ERROR = "invalid_request_error"
SERVER_ERROR = "server_error"
OVERLOADED_ERROR = "overloaded_error"
RETRY_OR_ASK_OWNER = "Try again in a minute. If that does not help, tell the person who runs pxd."
USE_PXD_BATCH = (
    "pxd does not serve OpenAI's Files and Batch APIs. It runs the same file with "
    "`pxd batch requests.jsonl -o results.jsonl`"
)

NO_STORE_HEADERS = {"cache-control": "no-store"}
"""The headers of responses that hold secrets or are soon out of date."""


class ApiError(Exception):
    """An error for the client: an HTTP status, and the fields of OpenAI's error object."""

    def __init__(
        self,
        status: int,
        message: str,
        *,
        type: str = INVALID_REQUEST_ERROR,
        param: str | None = None,
        code: str | None = None,
        headers: Mapping[str, str] | None = None,
        overflow: ContextExceeded | None = None,
        cause: ErrorCause | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.type = type
        self.param = param
        self.code = code
        self.headers = dict(headers or {})
        self.overflow = overflow
        """The context overflow behind this error, for dialects that word it in their own way."""
        self.cause = cause or infer_cause(status)

    @property
    def remedies(self) -> str:
        """All that follows the message's first line, with the line break."""
        _, separator, rest = self.message.partition(NEXT_LINE)
        return separator + rest

    def body(self) -> dict[str, Any]:
        fields = {
            "message": self.message,
            "type": self.type,
            "param": self.param,
            "code": self.code,
        }
        return {"error": fields}

    def response(self, request: Request) -> Response:
        """Return this error as a response, in the format of the request's dialect."""
        if not request.state.may_see_paths:
            self.message = hide_paths(self.message)
        headers = self.headers | {CAUSE_HEADER: self.cause}
        for path_prefix, format_error in request.app.state.error_bodies.items():
            if request.url.path.startswith(path_prefix):
                return json_response(format_error(self), self.status, headers)
        return json_response(self.body(), self.status, headers)


def json_response(
    content: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    return Response(
        msgspec.json.encode(content), status, headers=headers, media_type="application/json"
    )


def from_request_error(error: RequestError, *, is_guest: bool) -> ApiError:
    """Convert a failure in `pxd.serving` to an HTTP error. A guest's has no commands."""
    converted = _convert(error, is_guest=is_guest)
    converted.cause = error.cause
    return converted


def _convert(error: RequestError, *, is_guest: bool) -> ApiError:
    message = str(error)
    if is_guest and (shortened := for_guest(message)) != message:
        may_pass = isinstance(error, NotReady | CannotLoad | DeadlineExceeded)
        message = with_lines(shortened, RETRY_OR_ASK_OWNER if may_pass else "")
    headers = {}
    if isinstance(error, NotReady):
        headers["retry-after"] = str(max(1, error.retry_after))
    elif isinstance(error, CannotLoad | DeadlineExceeded | EngineFailed | RequestCancelled):
        # The clients of OpenAI and Anthropic would retry at once, and fail in the same way.
        headers["x-should-retry"] = "false"
    # Subclasses must come before their base classes.
    match error:
        case ContextExceeded():
            return ApiError(400, message, param=error.param, code=error.code, overflow=error)
        case InvalidRequest():
            return ApiError(400, message, param=error.param, code=error.code)
        case UnknownModel():
            return ApiError(404, message, param="model", code="model_not_found")
        case LoadForbidden():
            code = "load_not_allowed"
            return ApiError(403, message, type="permission_error", param="model", code=code)
        case KeyRevoked():
            return ApiError(401, message, type="authentication_error", code="invalid_api_key")
        case RequestCancelled():
            # Not all clients know the header, but none retries after this status.
            return ApiError(400, message, code="request_cancelled", headers=headers)
        case CannotLoad():
            return ApiError(503, message, type=SERVER_ERROR, code="cannot_load", headers=headers)
        case BudgetExceeded():
            # After a 429, or with `Retry-After`, coding agents wait for hours without a word.
            headers = {"x-should-retry": "false", RENEWAL_HEADER: str(error.renews_in_s)}
            quota = "insufficient_quota"
            return ApiError(402, message, type=quota, code=quota, headers=headers)
        case Overloaded():
            return ApiError(429, message, type=OVERLOADED_ERROR, code="overloaded", headers=headers)
        case NotReady():
            return ApiError(503, message, type=SERVER_ERROR, code="not_ready", headers=headers)
        case DeadlineExceeded():
            return ApiError(
                504, message, type=SERVER_ERROR, code="deadline_exceeded", headers=headers
            )
        case GenerationFailed():
            return ApiError(
                502, message, type=SERVER_ERROR, code="generation_failed", headers=headers
            )
    return ApiError(500, message, type=SERVER_ERROR)


def _from_http_exception(request: Request, error: HTTPException) -> ApiError:
    where = f"{request.method} {request.url.path}"
    if error.status_code == 404:
        # `NormalizePath` has removed the /v1 of a path that no route has.
        is_batch_api = request.url.path.split("/")[1] in ("files", "batches")
        message = with_lines(f"Unknown request URL: {where}", USE_PXD_BATCH if is_batch_api else "")
        return ApiError(404, message, code="unknown_url", cause="permanent")
    if error.status_code == 405:
        allowed = (error.headers or {}).get("Allow", "").split(", ")
        methods = ", ".join(sorted({*allowed, "OPTIONS"}))
        return ApiError(
            405,
            f"Method not allowed: {where}; this URL takes {methods}",
            code="method_not_allowed",
            headers={"Allow": methods},
        )
    return ApiError(error.status_code, error.detail, headers=error.headers)


_OPERATION_STATUS = {
    "forbidden": 403,
    "unknown_node": 404,
    "unknown_model": 404,
    "unknown_key": 404,
    "unknown_request": 404,
    "exists": 409,
    "own_node": 409,
    "other_cluster": 409,
    "full": 409,
    "in_use": 409,
    "not_restarted": 409,
    "storage": 500,
    "not_settled": 503,
    "unreachable": 503,
}


async def _handle_exception(request: Request, error: Exception) -> Response:
    match error:
        case ApiError():
            return error.response(request)
        case RequestError():
            return from_request_error(error, is_guest=request.state.is_guest).response(request)
        case HTTPException(status_code=405) if request.method == "OPTIONS":
            # Without CORS headers, a browser takes this as a refusal.
            return Response(status_code=204, headers=_from_http_exception(request, error).headers)
        case HTTPException():
            return _from_http_exception(request, error).response(request)
        case ChoiceError() | AccessError() | NodeCallError():
            status = _OPERATION_STATUS.get(error.code, 400)
            kind = SERVER_ERROR if status >= 500 else INVALID_REQUEST_ERROR
            return ApiError(status, str(error), type=kind, code=error.code).response(request)
    raise error


EXCEPTION_HANDLERS: dict[Any, ExceptionHandler] = dict.fromkeys(
    (ApiError, RequestError, HTTPException, ChoiceError, AccessError, NodeCallError),
    _handle_exception,
)


class CatchExceptions:
    """Middleware that logs an unexpected exception and fails only the request that raised it.

    If the response has begun, it ends without its terminator, so that the client notices.
    """

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        response_started = False

        async def tracked_send(message: Message) -> None:
            nonlocal response_started
            response_started = True
            await send(message)

        try:
            await self.app(scope, receive, tracked_send)
        except ClientDisconnect:
            log.debug("a client left before its request was complete")
        except Exception:
            log.exception("%s %s failed; this is a bug in pxd", scope["method"], scope["path"])
            if not response_started:
                message = "Internal error; see `pxd logs`"
                error = ApiError(500, message, type=SERVER_ERROR, cause="unknown")
                await error.response(Request(scope))(scope, receive, send)


def forbidden(reason: str) -> ApiError:
    message = f"Refused: {reason}"
    return ApiError(403, message, type="permission_error", code="forbidden", cause="permanent")
