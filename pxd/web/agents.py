"""Fills the page's view of coding agents with the recipes of `pxd launch`."""

import shlex
from collections.abc import Collection
from typing import Annotated
from urllib.parse import urlsplit

import msgspec

from pxd.api.daemon import Daemon
from pxd.api_types.status import ClusterStatus, ModelView
from pxd.bounds import Name
from pxd.views.agents import AGENTS, NO_KEY, AgentTarget, list_agent_models

KEY_PLACEHOLDER = "YOUR_KEY"


class AgentsQuery(msgspec.Struct):
    url: Annotated[str, msgspec.Meta(max_length=512)]
    """The node's URL, as the browser knows it."""
    model: Name = ""

    def __post_init__(self) -> None:
        urlsplit(self.url)  # Its `ValueError` refuses the request.


class AgentCard(msgspec.Struct, frozen=True):
    title: str
    launch: str
    settings: str
    install: str


async def list_offered_models(
    daemon: Daemon, status: ClusterStatus, usable: Collection[str]
) -> list[ModelView]:
    """Return the `usable` chat models: the loaded ones, and then those on disk, as "waiting" and
    with the context that they would get."""
    loaded = list_agent_models(status, usable)
    unloaded = set(usable) - {model.name for model in loaded}
    on_disk = [
        (name, model)
        for model in status.stored
        for name in (model.name, *status.variants_of(model.name))
        if name in unloaded and "completion" in model.capabilities
    ]
    on_disk.sort(key=lambda item: item[0] != status.default_name)
    contexts = await daemon.forecast_contexts(
        [*{model.name: model for _, model in on_disk}.values()]
    )
    return loaded + [
        ModelView(
            name=name,
            state="waiting",
            reason="",
            layers=0,
            pipelines=[],
            context=contexts[model.name],
            native_context=model.max_context,
            capabilities=model.capabilities,
        )
        for name, model in on_disk
    ]


def build_agent_cards(
    model: ModelView, url: str, *, needs_key: bool, is_here: bool
) -> list[AgentCard]:
    """Return a card for each agent. `is_here` says that `pxd launch` finds the node by itself."""
    key = KEY_PLACEHOLDER if needs_key else NO_KEY
    vision = "vision" in model.capabilities
    target = AgentTarget(url=url, key=key, model=model.name, context=model.context, vision=vision)
    options = ["--model", model.name]
    if not is_here:
        options += ["--node", url]
    key_prefix = f"PXD_API_KEY={key} " if needs_key and not is_here else ""
    return [
        AgentCard(
            title=agent.title,
            launch=key_prefix + shlex.join(["pxd", "launch", name, *options]),
            settings=agent.recipe(target).to_shell_command(),
            install=agent.install,
        )
        for name, agent in AGENTS.items()
    ]
