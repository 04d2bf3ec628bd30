"""Serves the routes for health, readiness, metrics and the cluster's status."""

from prometheus_client import CONTENT_TYPE_LATEST
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.access.callers import get_caller
from pxd.api.access.private_names import list_hidden_names
from pxd.api.daemon import Daemon
from pxd.api.errors import NO_STORE_HEADERS, SERVER_ERROR, ApiError, json_response
from pxd.api.http.response_counts import ResponseCounts
from pxd.api_types.status import ClusterStatus
from pxd.views.hidden_models import hide_models_in
from pxd.views.messages import first_line
from pxd.views.paths import hide_paths_in
from pxd.views.status_text import explain_model_state

RETRY_AFTER_S = 5


class StatusRoutes:
    def __init__(self, daemon: Daemon, response_counts: ResponseCounts) -> None:
        self._response_counts = response_counts
        self._daemon = daemon

    async def healthz(self, _: Request) -> Response:
        return json_response({"status": "ok"})

    async def readyz(self, request: Request) -> Response:
        """Respond with 200 if this node is ready, or else with 503 and the reason.

        A node is ready if it is not leaving, and a model is served or a request would load one. A
        drained node is ready only while no other can take its clients.
        """
        status = self._daemon.status()
        models = [*status.models, *status.pending]
        if any(node.leaving for node in status.nodes if node.id == status.self_id):
            return _not_ready("this machine is leaving the cluster")
        if _can_hand_over_clients(status):
            return _not_ready("this machine is drained; use another machine")
        # A paused model would never move if a proxy held its requests back.
        if any(model.state == "serving" or model.is_paused for model in models):
            return json_response({"status": "ready"})
        loads_on_demand = bool(status.default_model) and all(model.on_demand for model in models)
        # The epoch numbers the cluster's plans. It is None until there is one.
        if status.epoch and loads_on_demand and any(model.complete for model in status.stored):
            return json_response({"status": "ready"})
        reasons = [first_line(explain_model_state(model)) for model in models]
        # A model that has to be fetched, quantized or merged first is not in the plan yet.
        if status.describing:
            reasons.append(status.describing)
        reasons += [node.problem for node in status.nodes if node.problem]
        has_plan = status.epoch is not None
        default_reason = "no model is pinned" if has_plan else "the cluster has no plan yet"
        return _not_ready(_for_caller(request, "; ".join(reasons)) or default_reason)

    async def metrics(self, request: Request) -> Response:
        text = await self._daemon.metrics() + self._response_counts.render()
        for name in list_hidden_names(request):
            label = f'model_name="{name}"'.encode()
            text = b"".join(line for line in text.splitlines(keepends=True) if label not in line)
        return Response(text, headers={"content-type": CONTENT_TYPE_LATEST})

    async def status(self, request: Request) -> Response:
        status = await self._daemon.status_with_speeds()
        return json_response(_for_caller(request, status), headers=NO_STORE_HEADERS)

    async def events(self, request: Request) -> Response:
        events = self._daemon.events.current()
        if not get_caller(request).may_manage:
            # Changes name the keys and their limits.
            events = tuple(event for event in events if event.kind != "changed")
        return json_response({"events": _for_caller(request, events)}, headers=NO_STORE_HEADERS)

    async def planning(self, request: Request) -> Response:
        """Respond with the planner's current inputs, for `pxd plan`."""
        planning = await self._daemon.planning(request.query_params.get("model", ""))
        if planning is None:
            raise ApiError(
                503,
                "the cluster has not agreed on a plan; `pxd doctor` says why",
                type=SERVER_ERROR,
                code="no_plan",
                headers={"retry-after": str(RETRY_AFTER_S)},
            )
        return json_response(_for_caller(request, planning), headers=NO_STORE_HEADERS)


def _can_hand_over_clients(status: ClusterStatus) -> bool:
    """Whether this node is drained, and another one that clients can reach as well is not."""
    own = next((node for node in status.nodes if node.id == status.self_id), None)
    if own is None or not own.drained:
        return False
    others = (node for node in status.nodes if node.live and not (node.drained or node.leaving))
    return any(node.shares_api or not own.shares_api for node in others)


def _for_caller[ValueT](request: Request, content: ValueT) -> ValueT:
    content = hide_models_in(content, list_hidden_names(request))
    return content if request.state.may_see_paths else hide_paths_in(content)


def _not_ready(reason: str) -> Response:
    content = {"status": "not ready", "reason": reason}
    return json_response(content, 503, {"retry-after": str(RETRY_AFTER_S)})
