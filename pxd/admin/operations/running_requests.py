"""Lists and cancels the requests of all members' clients, for `pxd requests` and `pxd cancel`.

A request belongs to its ingress, which knows all about it but one thing: whether a pipeline that
has accepted it keeps it in its queue. So each node also reports the queues of its own heads.
"""

import logging
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import msgspec
import trio

from pxd.admin.operations.find_node import NodeCallError
from pxd.api_types.usage import RequestList, RequestRef, RequestView
from pxd.bounds import Identifier
from pxd.cluster.api_keys import KeyName
from pxd.p2p.network import Method, Network, NetworkError
from pxd.serving.cluster_state.ask_members import ask_members, name_machines
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.requests.generation import RequestCancelled
from pxd.views.formats import format_list
from pxd.views.messages import with_lines

log = logging.getLogger(__name__)

ASK_TIMEOUT_S = 5.0
QUEUED = "the model is busy with other requests"
_REQUEST_ID = re.compile(r"(?:[a-z]+[-_])?([0-9a-f]{6,})")
"""An id or its beginning, with or without an API's prefix such as "chatcmpl-"."""


class RequestState(msgspec.Struct, frozen=True):
    view: RequestView
    stream_id: Identifier | None
    """The id of its oldest choice that a pipeline has, and has not finished."""


class NodeRequests(msgspec.Struct, frozen=True):
    requests: tuple[RequestState, ...]
    """The requests of the node's own clients."""
    queued_attempts: tuple[Identifier, ...]
    """The attempts, from any ingress, that wait in the queues of the node's heads."""


class KeyRef(msgspec.Struct, frozen=True):
    name: KeyName


LIST_REQUESTS: Method[None, NodeRequests] = Method("requests.list", type(None), NodeRequests)
CANCEL_REQUEST: Method[RequestRef, bool] = Method("requests.cancel", RequestRef, bool, limit=2048)
CANCEL_KEY: Method[KeyRef, NodeRequests] = Method(
    "requests.cancel-key", KeyRef, NodeRequests, limit=2048
)


class RunningRequests:
    def __init__(
        self, network: Network, cluster: Cluster, list_queued_attempts: Callable[[], Iterable[str]]
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._list_queued_attempts = list_queued_attempts
        self._requests: dict[str, tuple[trio.CancelScope, Callable[[], RequestState]]] = {}
        """The cancel scope and the describing function of each client's request, by its id."""
        network.serve(LIST_REQUESTS, self._serve_list)
        network.serve(CANCEL_REQUEST, self._serve_cancel)
        network.serve(CANCEL_KEY, self._serve_cancel_key)

    @contextmanager
    def until_cancelled(
        self, request_id: str, describe: Callable[[], RequestState]
    ) -> Iterator[None]:
        """List a request during the block. Raises `RequestCancelled` if the owner ends it."""
        with trio.CancelScope() as scope:
            self._requests[request_id] = scope, describe
            try:
                yield
            finally:
                del self._requests[request_id]
        if scope.cancelled_caught:
            raise RequestCancelled("the request was cancelled by the person who runs pxd")

    async def list_all(self) -> RequestList:
        report, _ = await self._collect(LIST_REQUESTS, None)
        return report

    async def cancel_all_of(self, key_name: str) -> RequestList:
        """End all requests of an API key, and return their last states."""
        report, _ = await self._collect(CANCEL_KEY, KeyRef(key_name))
        return report

    async def _collect[QueryT](
        self, method: Method[QueryT, NodeRequests], query: QueryT
    ) -> tuple[RequestList, dict[str, str]]:
        """Return the requests that all members name, and each one's ingress by its id."""

        async def ask(node: str) -> NodeRequests:
            return await self._network.call(node, method, query, timeout=ASK_TIMEOUT_S)

        answers, missing = await ask_members(self._cluster, ask)
        names = name_machines(self._cluster)
        # An attempt's id is that of its stream, a dot and a number.
        queued_ids = {
            attempt_id.partition(".")[0]
            for answer in answers.values()
            for attempt_id in answer.queued_attempts
        }
        views = []
        ingresses = {}
        for node, answer in answers.items():
            for request in answer.requests:
                view = msgspec.structs.replace(request.view, machine=names.get(node, node))
                if request.stream_id in queued_ids:
                    view = msgspec.structs.replace(view, state="waiting", reason=QUEUED)
                views.append(view)
                ingresses[view.id] = node
        views.sort(key=lambda view: view.age_s, reverse=True)
        # A machine that has said goodbye has ended all its requests.
        members = self._cluster.members
        may_serve = {node for node, member in members.items() if member.state != "left"}
        missing = [node for node in missing if node.id in may_serve]
        return RequestList(requests=views, missing=missing), ingresses

    async def cancel(self, name: str) -> RequestView:
        """End the request with this id, beginning of an id, or `X-Request-Id`, and return its last
        state. Raises `NodeCallError`."""
        report, ingresses = await self._collect(LIST_REQUESTS, None)
        request = _find_request(name, report)
        try:
            was_running = await self._network.call(
                ingresses[request.id], CANCEL_REQUEST, RequestRef(request.id), timeout=ASK_TIMEOUT_S
            )
        except NetworkError as error:
            message = f"{request.machine} is not responding; run the command on that machine"
            raise NodeCallError("unreachable", message) from error
        if not was_running:
            raise NodeCallError("unknown_request", f"the request {name!r} has just ended")
        return request

    async def _serve_list(self, _peer: str, _request: None) -> NodeRequests:
        requests = tuple(describe() for _, describe in self._requests.values())
        return NodeRequests(requests, tuple(self._list_queued_attempts()))

    async def _serve_cancel(self, peer: str, request: RequestRef) -> bool:
        if request.id not in self._requests:
            return False
        log.info("request %s is cancelled (by %s)", request.id, self._cluster.name_of(peer))
        scope, _ = self._requests[request.id]
        scope.cancel()
        return True

    async def _serve_cancel_key(self, peer: str, key: KeyRef) -> NodeRequests:
        cancelled = []
        for scope, describe in self._requests.values():
            if (state := describe()).view.key == key.name:
                cancelled.append(state)
                scope.cancel()
        if cancelled:
            by = self._cluster.name_of(peer)
            log.info("the requests of the key %r are cancelled (by %s)", key.name, by)
        return NodeRequests(tuple(cancelled), ())


def _find_request(name: str, report: RequestList) -> RequestView:
    """Return the one request that `name` stands for. Raises `NodeCallError`."""
    prefix = _REQUEST_ID.fullmatch(name)
    matches = [
        request for request in report.requests if prefix and request.id.startswith(prefix[1])
    ]
    # Clients choose their own ids, which therefore must not hide those of pxd.
    matches = matches or [
        request for request in report.requests if request.client_request_id == name
    ]
    if len(matches) == 1:
        return matches[0]
    if matches:
        ids = format_list(request.id for request in matches)
        raise NodeCallError("ambiguous", f"{name!r} matches {ids}; name one of them")
    message = with_lines(
        f"no running or waiting request has the id {name!r}",
        *(f"It may be on {node.name}, which {node.reason}" for node in report.missing),
        "See the ids: `pxd requests`",
    )
    raise NodeCallError("unknown_request", message)
