"""Defines what the HTTP API needs from the daemon; `pxd.daemon.node.Node` provides it."""

from collections.abc import Sequence
from typing import Protocol

from pxd.admin.operations.api_keys import ApiKeys
from pxd.admin.operations.leave import ActiveRequests
from pxd.admin.operations.model_settings import SettingsManager
from pxd.admin.operations.operations import Operations
from pxd.admin.operations.replicated_state import ReplicatedState
from pxd.admin.status.event_log import EventLog
from pxd.admin.status.planner_inputs import Planning
from pxd.api.access.sharing import Sharing
from pxd.api_types.operations import EngineFailureReport
from pxd.api_types.search import Recommendation, SearchResult
from pxd.api_types.status import ClusterStatus, StartupInfo
from pxd.api_types.stored import LocalModelView, StoredModel
from pxd.doctor.findings import DoctorReport
from pxd.identity import InvitationStatus, Ticket
from pxd.serving.model_manager.manager import ModelManager
from pxd.serving.requests.ingress import ChatIngress
from pxd.serving.requests.model_loader import ModelLoader
from pxd.settings import Settings


class Daemon(Protocol):
    settings: Settings
    node_id: str
    """The id of this node. Unlike its name, it is unique and does not change."""
    api_keys: ApiKeys
    """The keys of clients."""
    sharing: Sharing
    """Whether other machines reach the API."""
    clients: ActiveRequests
    """Counts the requests of this node's clients."""
    replicated_state: ReplicatedState
    """The cluster's own key, and the bans."""
    operations: Operations
    events: EventLog
    model_settings: SettingsManager
    """The settings and aliases of models."""
    control_token: str
    """The token that a program needs to control this daemon. Never log it."""

    @property
    def models(self) -> ModelManager:
        """Which models were added to this node."""

    @property
    def ingress(self) -> ChatIngress: ...

    @property
    def loader(self) -> ModelLoader: ...

    def status(self) -> ClusterStatus:
        """Return the cluster as this node sees it, without the speed of its pipelines."""

    async def status_with_speeds(self) -> ClusterStatus:
        """Like `status`, with the speed of each pipeline and the price of an agent's context."""

    async def forecast_contexts(self, models: Sequence[StoredModel]) -> dict[str, int]:
        """Return the tokens of context that these models would get if they were loaded, by name."""

    async def metrics(self) -> bytes:
        """Return this node's metrics in the Prometheus text format."""

    async def engine_failures(self) -> list[EngineFailureReport]:
        """Return the latest failures of this node's engines, the oldest first."""

    async def doctor(self) -> DoctorReport:
        """Examine this node and its connections to others; takes up to ten seconds."""

    async def planning(self, model: str) -> Planning | None:
        """Return the planner's current inputs, or None if the cluster does not form in time.

        They are for `model` if the cluster has it. An empty name means the default model.
        """

    async def local_models(self) -> list[LocalModelView]:
        """Return the models of other programs on this machine that the cluster does not list."""

    async def recommendations(self) -> list[Recommendation]:
        """Return well-known models, and what to expect of them on these machines."""

    async def search_models(self, words: str, limit: int) -> SearchResult:
        """Search the hub and the catalog, and say which results fit these machines."""

    def ticket(self) -> str:
        """Return the ticket that lets a machine join. It holds the cluster key: never log it."""

    async def started(self) -> StartupInfo:
        """Return what to tell the user once this node is up."""

    def invite(self) -> InvitationStatus:
        """Make a code with which one machine can join."""

    def invited(self) -> InvitationStatus | None:
        """Return the status of the latest invitation, or None if there was none."""

    async def join(self, ticket: Ticket) -> None:
        """Move this node, alone so far, to another cluster. Raises `AccessError`."""

    @property
    def start_command(self) -> str:
        """The command that starts this node again with the same options."""

    def stop(self, *, now: bool = False) -> float:
        """Begin to leave. Returns at once, with the maximum seconds that leaving can take.

        With `now`, the node waits for nothing. A second call can set it to hurry up the first.
        """
