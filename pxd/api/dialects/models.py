"""Lists the models that are loaded or on disk, as OpenAI's, Anthropic's and Ollama's clients expect
it."""

import hashlib
import time
from datetime import UTC, datetime
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.daemon import Daemon
from pxd.api.dialects.ollama import VERSION
from pxd.api.errors import ApiError, json_response
from pxd.api.fields import decode_body
from pxd.api.model_permissions import usable_models
from pxd.api.request_body import read_json_body
from pxd.api.rules import READ, RENDER, RuledRoute
from pxd.cluster.model_names import split_adapter
from pxd.cluster.records import ModelDetails
from pxd.models.catalogue import asked_for
from pxd.serving.requests.find_model import not_served
from pxd.settings import DEMO_MODEL
from pxd.views.status_types import ModelView, NodeView, StoredModel
from pxd.wire import Name

FOR_EVER_S = 100 * 365 * 86400
"""Ollama shows a date as "Forever" if it is more than 20 years away."""


class _Listed(msgspec.Struct, frozen=True):
    """A model of the plan or on disk; see `ModelView` for the fields."""

    name: str
    source: str
    size: int
    capabilities: list[str]
    context: int
    state: str
    """`loaded`, `loading` or `on_disk`; a pinned one may also be `waiting` or `failed`."""
    pinned: bool = False
    expires_in: float | None = None
    size_vram: int = 0
    """The part of `size` that is on GPUs."""
    alias_of: str | None = None
    """The model, if this entry is one of its aliases."""
    files_digest: str = ""
    details: ModelDetails = ModelDetails()


class ShowRequest(msgspec.Struct):
    model: Name = ""
    name: Name = ""


class ModelRoutes:
    """A model of which no node has files yet is as old as this daemon's API."""

    def __init__(self, daemon: Daemon) -> None:
        self._daemon = daemon
        self._created = int(time.time())

    def routes(self) -> list[RuledRoute]:
        return [
            RuledRoute("/v1/models", self.list, READ),
            RuledRoute("/v1/models/{id:path}", self.get, READ),
            RuledRoute("/api/version", self.version, READ),
            RuledRoute("/api/tags", self.tags, READ),
            RuledRoute("/api/ps", self.ps, READ),
            RuledRoute("/api/show", self.show, RENDER, "POST"),
            RuledRoute("/api/copy", self.copy, READ, "POST"),
            RuledRoute("/api/create", self.copy, READ, "POST"),
        ]

    def _models(self, request: Request) -> list[_Listed]:
        """Those that the caller may use. Clients take the first, so that is the default model."""
        status = self._daemon.status()
        planned = [model for model in status.models if model.state != "stopping"]
        found = {
            model.name: _of_plan(model, status.nodes)
            for model in sorted(planned, key=lambda model: model.on_demand)
        }
        for model in status.stored:
            listed = found.get(model.name) or self._of_disk(model)
            found[model.name] = msgspec.structs.replace(
                listed, files_digest=model.files_digest, details=model.details
            )
        usable = usable_models(request, status)
        names = sorted(found, key=lambda name: (name != status.default_model, name == DEMO_MODEL))
        return [found[name] for name in names if name in usable]

    def _with_aliases(self, request: Request) -> list[_Listed]:
        models, aliases = self._models(request), self._daemon.model_settings.aliases()
        return models + [
            msgspec.structs.replace(model, name=alias, alias_of=model.name)
            for model in models
            for alias, target in aliases.items()
            if target == model.name
        ]

    def _of_disk(self, model: StoredModel) -> _Listed:
        """Its context is the one that it gets if memory allows."""
        context = self._daemon.model_settings.table.of(model.name).options.context
        context = context or model.max_context
        return _Listed(model.name, model.source, model.size, model.capabilities, context, "on_disk")

    def _find(self, request: Request, name: str) -> _Listed:
        models = {model.name: model for model in self._models(request)}
        sources = {model.name: model.source for model in models.values()}
        found = asked_for(self._daemon.model_settings.resolve(name), sources)
        if found is None:
            raise not_served(name, models)
        return models[found]

    async def list(self, request: Request) -> Response:
        models = [self._entry(request, model) for model in self._with_aliases(request)]
        ends = {"first_id": models[0]["id"], "last_id": models[-1]["id"]} if models else {}
        return json_response({"object": "list", "data": models, "has_more": False, **ends})

    async def get(self, request: Request) -> Response:
        return json_response(self._entry(request, self._find(request, request.path_params["id"])))

    def _entry(self, request: Request, model: _Listed) -> dict[str, Any]:
        """OpenAI's and Anthropic's fields, vLLM's `parent` of a model with an adapter, and the
        other names under which clients expect the context length. That is null while a model in
        the plan has no pipeline."""
        context = ("context_length", "context_window", "max_model_len", "max_input_tokens")
        entry = {
            "id": model.name,
            "object": "model",
            "type": "model",
            "created": self._modified(model),
            "created_at": _date(self._modified(model)),
            "display_name": model.name,
            "owned_by": "pxd",
            "parent": split_adapter(model.source)[0] or None,
            "lifecycle": "active",
            "state": model.state,
            "pinned": model.pinned,
            "alias_of": model.alias_of,
            **dict.fromkeys(("max_tokens", *context), model.context or None),
        }
        if "anthropic-version" in request.headers:
            return entry | {"capabilities": _anthropic_capabilities(model.capabilities)}
        inputs = ["text", "image"] if "vision" in model.capabilities else ["text"]
        return entry | {
            "capabilities": model.capabilities,
            # As at OpenRouter.
            "architecture": {"input_modalities": inputs},
        }

    async def version(self, _: Request) -> Response:
        return json_response({"version": VERSION})

    async def tags(self, request: Request) -> Response:
        models = self._with_aliases(request)
        return json_response({"models": [self._tag(model) for model in models]})

    async def ps(self, request: Request) -> Response:
        now = time.time()
        loaded = [
            self._tag(model)
            | {
                "expires_at": _date(
                    now + (FOR_EVER_S if model.expires_in is None else model.expires_in)
                ),
                "size_vram": model.size_vram,
            }
            for model in self._models(request)
            if model.state == "loaded"
        ]
        return json_response({"models": loaded})

    def _modified(self, model: _Listed) -> int:
        return model.details.modified or self._created

    def _tag(self, model: _Listed) -> dict[str, Any]:
        identity = model.files_digest or model.alias_of or model.name
        return {
            "name": model.name,
            "model": model.name,
            "modified_at": _date(self._modified(model)),
            "size": model.size,
            # Ollama's command crashes unless it has 12 characters.
            "digest": hashlib.sha256(identity.encode()).hexdigest(),
            "details": _details(model.details),
            "context_length": model.context or None,
            "capabilities": model.capabilities,
            "state": model.state,
            "pinned": model.pinned,
            "alias_of": model.alias_of,
        }

    async def show(self, request: Request) -> Response:
        asked = decode_body(await read_json_body(request), ShowRequest)
        model = self._find(request, asked.model or asked.name)
        view = await self._daemon.model_settings.show(model.name)
        # Clients take `num_ctx` for the context that they get.
        values = view.files | msgspec.to_builtins(view.settings)
        values["context"] = view.settings.context and model.context
        content = {
            "system": values.pop("system", ""),
            "parameters": _parameters(values),
            "modified_at": _date(self._modified(model)),
            "details": _details(model.details),
            "model_info": _model_info(model),
            "capabilities": model.capabilities,
            "state": model.state,
        }
        if "insert" in model.capabilities:
            # Editors such as Continue look for `.Suffix` here, and not at the capabilities.
            content["template"] = "{{ .Prompt }}{{ .Suffix }}"
        return json_response(content)

    async def copy(self, request: Request) -> Response:
        """An alias is no copy: a client that renames by copy and delete would lose the model."""
        await read_json_body(request)
        raise ApiError(
            400,
            "pxd does not copy or create models; `pxd set NAME --alias OTHER` gives one "
            "another name, and `--system TEXT` a system prompt",
        )


def _anthropic_capabilities(capabilities: list[str]) -> dict[str, Any]:
    """Anthropic's libraries expect every one of these keys."""

    def support(supported: bool, *kinds: str) -> dict[str, Any]:
        return {"supported": supported, **{kind: support(supported) for kind in kinds}}

    thinks = "thinking" in capabilities
    absent = ("async_tools", "batch", "citations", "code_execution", "context_management")
    return {
        **dict.fromkeys((*absent, "pdf_input"), support(False)),
        "server_tools": support(False, "web_search", "code_execution"),
        "image_input": support("vision" in capabilities),
        "structured_outputs": support("completion" in capabilities),
        "effort": support(thinks, "low", "medium", "high", "max"),
        "thinking": {
            "supported": thinks,
            "types": {
                **dict.fromkeys(("adaptive", "enabled"), support(thinks)),
                **dict.fromkeys(("disabled", "between_tools"), support(True)),
            },
        },
    }


def _parameters(values: dict[str, Any]) -> str:
    """Settings as the lines of a Modelfile's parameters."""
    names = {"context": "num_ctx", "max_tokens": "num_predict"}
    names["repetition_penalty"] = "repeat_penalty"
    return "\n".join(
        f"{names.get(field, field):30} {msgspec.json.encode(each).decode()}"
        for field, value in values.items()
        if field not in ("reasoning", "truncate", "kv_bits", "vision", "replicas")
        and (field != "context" or value)
        for each in (value if field == "stop" else (value,))
    )


def _of_plan(model: ModelView, nodes: list[NodeView]) -> _Listed:
    cpus = {
        (node.id, index)
        for node in nodes
        for index, device in enumerate(node.devices)
        if device.label.startswith("cpu")
    }
    stages = [stage for line in (model.pipelines or model.retiring)[:1] for stage in line]
    on_gpus = sum(each.end - each.start for each in stages if (each.node, each.device) not in cpus)
    return _Listed(
        model.name,
        model.source,
        model.size,
        model.capabilities,
        model.context,
        "loaded" if model.state == "serving" else model.state,
        pinned=not model.on_demand,
        expires_in=model.expires_in,
        size_vram=min(model.size, model.size * on_gpus // max(1, model.layers)),
    )


def _date(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


def _details(details: ModelDetails) -> dict[str, Any]:
    count = details.parameters
    size = f"{count / 1e9:.1f}B" if count >= 1e9 else f"{count / 1e6:.3g}M"
    return {
        "format": details.format or "safetensors",
        "family": details.family,
        "families": [details.family] if details.family else [],
        "parameter_size": size if count else "",
        "quantization_level": details.precision,
    }


def _model_info(model: _Listed) -> dict[str, Any]:
    """Under the keys of GGUF."""
    family = model.details.family or "pxd"
    known = {
        "general.architecture": family,
        "general.parameter_count": model.details.parameters,
        f"{family}.context_length": model.context,
        f"{family}.embedding_length": model.details.hidden_size,
    }
    return {key: value for key, value in known.items() if value}
