"""Lists the loaded and stored models in the formats of OpenAI, Anthropic and Ollama.

A *planned* model is in the cluster's current plan: it is loaded, or meant to be. A *stored* model
is on some node's disk. One model may be both.
"""

import hashlib
import time
from datetime import UTC, datetime
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.access.model_permissions import usable_models
from pxd.api.access.rules import READ, RENDER, RuledRoute
from pxd.api.daemon import Daemon
from pxd.api.dialects.ollama import VERSION
from pxd.api.errors import ApiError, json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.parsing.fields import decode_body
from pxd.api_types.status import ModelView, NodeView
from pxd.api_types.stored import StoredModel
from pxd.bounds import Name
from pxd.cluster.model_names import split_adapter
from pxd.cluster.models_on_disk import ModelDetails
from pxd.models.catalog import match_model_name
from pxd.serving.requests.find_model import make_unknown_model_error
from pxd.settings import DEMO_MODEL
from pxd.views.formats import format_parameter_count

FOR_EVER_S = 100 * 365 * 86400
"""Ollama shows a date as "Forever" if it is more than 20 years away."""


class _ListedModel(msgspec.Struct, frozen=True):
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
    revision: str = ""
    details: ModelDetails = ModelDetails()
    stored: StoredModel | None = None


class ShowRequest(msgspec.Struct):
    model: Name = ""
    name: Name = ""


class ModelRoutes:
    """The routes that list and describe models."""

    def __init__(self, daemon: Daemon) -> None:
        self._daemon = daemon
        self._created = int(time.time())

    def routes(self) -> list[RuledRoute]:
        return [
            RuledRoute("/v1/models", self.list_models, READ),
            RuledRoute("/v1/models/{id:path}", self.get_model, READ),
            RuledRoute("/api/version", self.version, READ),
            RuledRoute("/api/tags", self.tags, READ),
            RuledRoute("/api/ps", self.ps, READ),
            RuledRoute("/api/show", self.show, RENDER, "POST"),
            RuledRoute("/api/copy", self.refuse_copy, READ, "POST"),
            RuledRoute("/api/create", self.refuse_copy, READ, "POST"),
        ]

    def _list_usable_models(self, request: Request) -> list[_ListedModel]:
        """Return the caller's usable models. The default comes first, as clients pick that one."""
        status = self._daemon.status()
        planned = [model for model in status.models if model.state != "stopping"]
        by_name = {
            model.name: _describe_planned_model(model, status.nodes)
            for model in sorted(planned, key=lambda model: model.on_demand)
        }
        for model in status.stored:
            listed = by_name.get(model.name) or _ListedModel(
                model.name, model.source, model.size, model.capabilities, 0, "on_disk"
            )
            by_name[model.name] = msgspec.structs.replace(
                listed, revision=model.revision, details=model.details, stored=model
            )
        if (default := status.default_model) in status.offline_models:
            by_name.setdefault(default, _ListedModel(default, "", 0, ["completion"], 0, "on_disk"))
        usable = usable_models(request, status)
        # The order is: the default, pinned models, those loaded on demand, stored ones, the demo.
        names = sorted(by_name, key=lambda name: (name != status.default_model, name == DEMO_MODEL))
        return [by_name[name] for name in names if name in usable]

    async def _list_models_and_aliases(self, request: Request) -> list[_ListedModel]:
        models = await self._with_contexts(self._list_usable_models(request))
        aliases = self._daemon.model_settings.aliases()
        alias_entries = []
        for model in models:
            for alias, target in aliases.items():
                if target == model.name:
                    entry = msgspec.structs.replace(model, name=alias, alias_of=model.name)
                    alias_entries.append(entry)
        return models + alias_entries

    async def _with_contexts(self, models: list[_ListedModel]) -> list[_ListedModel]:
        """Give the models that have no pipeline the context that they would get."""
        unloaded = [model.stored for model in models if model.stored and not model.context]
        contexts = await self._daemon.forecast_contexts(unloaded)
        return [
            msgspec.structs.replace(model, context=contexts.get(model.name, model.context))
            for model in models
        ]

    async def _find_model(self, request: Request, name: str) -> _ListedModel:
        models = {model.name: model for model in self._list_usable_models(request)}
        sources = {model.name: model.source for model in models.values()}
        match = match_model_name(self._daemon.model_settings.resolve(name), sources)
        if match is None:
            raise make_unknown_model_error(name, models)
        [model] = await self._with_contexts([models[match]])
        return model

    async def list_models(self, request: Request) -> Response:
        models = [
            self._format_for_openai(request, model)
            for model in await self._list_models_and_aliases(request)
        ]
        page_bounds = {"first_id": models[0]["id"], "last_id": models[-1]["id"]} if models else {}
        return json_response({"object": "list", "data": models, "has_more": False, **page_bounds})

    async def get_model(self, request: Request) -> Response:
        model = await self._find_model(request, request.path_params["id"])
        return json_response(self._format_for_openai(request, model))

    def _format_for_openai(self, request: Request, model: _ListedModel) -> dict[str, Any]:
        """Describe a model with OpenAI's and Anthropic's fields.

        `parent` is vLLM's field for an adapter's base model. The context length appears under every
        name that clients look for. It is null while the model's files are unknown.
        """
        context_fields = ("context_length", "context_window", "max_model_len", "max_input_tokens")
        entry = {
            "id": model.name,
            "object": "model",
            "type": "model",
            "created": self._modified_at(model),
            "created_at": _format_date(self._modified_at(model)),
            "display_name": model.name,
            "owned_by": "pxd",
            "parent": split_adapter(model.source)[0] or None,
            "lifecycle": "active",
            "state": model.state,
            "pinned": model.pinned,
            "alias_of": model.alias_of,
            **dict.fromkeys(("max_tokens", *context_fields), model.context or None),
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
        models = await self._list_models_and_aliases(request)
        return json_response({"models": [self._format_for_ollama(model) for model in models]})

    async def ps(self, request: Request) -> Response:
        now = time.time()
        loaded = []
        for model in self._list_usable_models(request):
            if model.state != "loaded":
                continue
            expires_in = FOR_EVER_S if model.expires_in is None else model.expires_in
            entry = self._format_for_ollama(model)
            entry["expires_at"] = _format_date(now + expires_in)
            entry["size_vram"] = model.size_vram
            loaded.append(entry)
        return json_response({"models": loaded})

    def _modified_at(self, model: _ListedModel) -> int:
        """Return the Unix time of the model's files, or of the API's start if no node has any."""
        return model.details.modified_at or self._created

    def _format_for_ollama(self, model: _ListedModel) -> dict[str, Any]:
        identity = model.revision or model.alias_of or model.name
        return {
            "name": model.name,
            "model": model.name,
            "modified_at": _format_date(self._modified_at(model)),
            "size": model.size,
            # Ollama's CLI crashes if the digest is shorter than 12 characters.
            "digest": hashlib.sha256(identity.encode()).hexdigest(),
            "details": _details_json(model.details),
            "context_length": model.context or None,
            "capabilities": model.capabilities,
            "state": model.state,
            "pinned": model.pinned,
            "alias_of": model.alias_of,
        }

    async def show(self, request: Request) -> Response:
        body = decode_body(await read_json_body(request), ShowRequest)
        model = await self._find_model(request, body.model or body.name)
        view = await self._daemon.model_settings.show(model.name)
        # The user's settings override the defaults from the model's files.
        values = view.files | msgspec.to_builtins(view.settings)
        # Clients take `num_ctx` for the context that they get, which may be less than the setting.
        values["context"] = model.context if view.settings.context else None
        content = {
            "system": values.pop("system", ""),
            "parameters": _format_parameters(values),
            "modified_at": _format_date(self._modified_at(model)),
            "details": _details_json(model.details),
            "model_info": _model_info(model),
            "capabilities": model.capabilities,
            "state": model.state,
        }
        if "insert" in model.capabilities:
            # Editors such as Continue look for `.Suffix` here, and not at the capabilities.
            content["template"] = "{{ .Prompt }}{{ .Suffix }}"
        return json_response(content)

    async def refuse_copy(self, request: Request) -> Response:
        """Refuse to copy. With an alias, renaming by copy and delete would lose the model."""
        await read_json_body(request)
        raise ApiError(
            400,
            "pxd does not copy or create models; `pxd set NAME --alias OTHER` gives one "
            "another name, and `--system TEXT` a system prompt",
        )


def _anthropic_capabilities(capabilities: list[str]) -> dict[str, Any]:
    """Return Anthropic's `capabilities` object. Its libraries expect every one of these keys."""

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


def _format_parameters(values: dict[str, Any]) -> str:
    """Format settings as the parameter lines of a Modelfile."""
    ollama_names = {
        "context": "num_ctx",
        "max_tokens": "num_predict",
        "repetition_penalty": "repeat_penalty",
    }
    lines = []
    for field, value in values.items():
        if field in ("reasoning", "truncate", "kv_bits", "vision", "replicas", "parallel"):
            continue  # A Modelfile has no parameters for these settings of pxd.
        if field == "context" and not value:
            continue
        name = ollama_names.get(field, field)
        items = value if field == "stop" else [value]
        lines += [f"{name:30} {msgspec.json.encode(item).decode()}" for item in items]
    return "\n".join(lines)


def _count_gpu_layers(model: ModelView, nodes: list[NodeView]) -> int:
    """Count the layers that the model's first pipeline has on GPUs."""
    pipelines = model.pipelines or model.retiring
    if not pipelines:
        return 0
    cpus = set()
    for node in nodes:
        for index, device in enumerate(node.devices):
            if device.label.startswith("cpu"):
                cpus.add((node.id, index))
    gpu_stages = [stage for stage in pipelines[0] if (stage.node, stage.device) not in cpus]
    return sum(stage.end - stage.start for stage in gpu_stages)


def _describe_planned_model(model: ModelView, nodes: list[NodeView]) -> _ListedModel:
    num_gpu_layers = _count_gpu_layers(model, nodes)
    return _ListedModel(
        model.name,
        model.source,
        model.size,
        model.capabilities,
        model.context,
        "loaded" if model.state == "serving" else model.state,
        pinned=not model.on_demand,
        expires_in=model.expires_in,
        # An estimate that takes all layers to be equally large.
        size_vram=min(model.size, model.size * num_gpu_layers // max(1, model.layers)),
    )


def _format_date(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().replace("+00:00", "Z")


def _details_json(details: ModelDetails) -> dict[str, Any]:
    count = details.num_parameters
    return {
        "format": details.format or "safetensors",
        "family": details.family,
        "families": [details.family] if details.family else [],
        "parameter_size": format_parameter_count(count) if count else "",
        "quantization_level": details.precision,
    }


def _model_info(model: _ListedModel) -> dict[str, Any]:
    """Return what is known about a model, under the metadata keys of GGUF."""
    family = model.details.family or "pxd"
    metadata = {
        "general.architecture": family,
        "general.parameter_count": model.details.num_parameters,
        f"{family}.context_length": model.context,
        f"{family}.embedding_length": model.details.hidden_size,
    }
    return {key: value for key, value in metadata.items() if value}
