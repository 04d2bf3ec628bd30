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

from pxd.admin.status.settings_view import describe_model
from pxd.api.access.callers import get_caller
from pxd.api.access.model_permissions import usable_models
from pxd.api.access.private_names import sees_unpulled_models
from pxd.api.access.rules import READ, RENDER, RuledRoute
from pxd.api.daemon import Daemon
from pxd.api.dialects.ollama import VERSION
from pxd.api.errors import json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.parsing.fields import decode_body
from pxd.api_types.operations import SettingsView
from pxd.api_types.status import ModelView, NodeView
from pxd.api_types.stored import StoredModel
from pxd.bounds import Name
from pxd.cluster.model_names import is_ollama_source, split_adapter
from pxd.cluster.model_settings import LOAD_FIELDS, ModelSettings
from pxd.cluster.models_on_disk import ModelDetails
from pxd.models.catalog import match_model_name
from pxd.models.modelfile_syntax import list_parameters
from pxd.serving.model_manager.unpulled_models import UnpulledModel
from pxd.serving.requests.find_model import make_unknown_model_error
from pxd.settings import DEMO_MODEL
from pxd.store.core.names import find_exact
from pxd.views.formats import format_parameter_count
from pxd.views.paths import hide_paths_in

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
    """The model, if this entry is one of its aliases or variants."""
    revision: str = ""
    details: ModelDetails = ModelDetails()
    stored: StoredModel | None = None
    is_pulled: bool = True
    """False for a model of Ollama that only the owner's apps see."""
    unpulled: UnpulledModel | None = None
    """Such a model, if no request has used it yet."""

    @property
    def model(self) -> str:
        return self.alias_of or self.name

    def with_context(self, context: int) -> "_ListedModel":
        """An embedding model takes no more than its files say, however long its context is."""
        if self.stored and "completion" not in self.capabilities:
            context = min(context, self.stored.max_context or context)
        return msgspec.structs.replace(self, context=context)


class ShowRequest(msgspec.Struct):
    model: Name = ""
    name: Name = ""
    verbose: bool | None = None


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
        ]

    def _list_usable_models(self, request: Request) -> list[_ListedModel]:
        """Return the caller's usable models, each followed by its variants. The default comes
        first, as clients pick that one."""
        status = self._daemon.status()
        planned = [model for model in status.models if model.state != "stopping"]
        by_name = {
            model.name: _describe_planned_model(model, status.nodes)
            for model in sorted(planned, key=lambda model: model.on_demand)
        }
        loads = dict(by_name)
        for model in status.stored:
            listed = loads.get(status.load_of(model.name)) or _ListedModel(
                model.name, model.source, model.size, model.capabilities, 0, "on_disk"
            )
            by_name[model.name] = msgspec.structs.replace(
                listed,
                name=model.name,
                source=listed.source if listed.name == model.name else model.source,
                revision=model.revision,
                details=model.details,
                stored=model,
            )
        if (default := status.default_model) in status.offline_models:
            by_name.setdefault(default, _ListedModel(default, "", 0, ["completion"], 0, "on_disk"))
        entries = []
        for entry in by_name.values():
            entries.append(entry)
            entries += (_rename(entry, variant) for variant in status.variants_of(entry.name))
        removed = self._daemon.models.unpulled.removed.intersection(status.private)
        usable = usable_models(request, status) - removed
        # The order is: the default, pinned models, those loaded on demand, stored ones, the demo.
        entries.sort(key=lambda each: (each.name != status.default_name, each.name == DEMO_MODEL))
        return [
            msgspec.structs.replace(entry, is_pulled=entry.name not in status.private)
            for entry in entries
            if entry.name in usable
        ]

    async def _list_unpulled_models(self, request: Request, only: str = "") -> list[_ListedModel]:
        """Return Ollama's models that the cluster lacks, if the caller may use those."""
        if not sees_unpulled_models(request) or get_caller(request).is_restricted:
            return []
        models = await self._daemon.models.unpulled.list_all(only)
        return [_describe_unpulled_model(model) for model in models]

    async def _list_models_and_aliases(self, request: Request) -> list[_ListedModel]:
        unpulled = await self._list_unpulled_models(request)
        models = await self._with_contexts(self._list_usable_models(request))
        aliases = self._daemon.model_settings.aliases()
        alias_entries: list[_ListedModel] = []
        for model in models:
            alias_entries += (
                _rename(model, name) for name in aliases if aliases[name] == model.name
            )
        return models + alias_entries + unpulled

    async def _with_contexts(self, models: list[_ListedModel]) -> list[_ListedModel]:
        """Give the models that have no pipeline the context that they would get."""
        unloaded = {
            entry.model: entry.stored for entry in models if entry.stored and not entry.context
        }
        contexts = await self._daemon.forecast_contexts(list(unloaded.values()))
        return [entry.with_context(contexts.get(entry.model, entry.context)) for entry in models]

    async def _find_model(self, request: Request, requested: str) -> _ListedModel:
        name = self._daemon.model_settings.follow_alias(requested)
        is_known = not name or find_exact(self._daemon.model_settings.table, name)
        # Ollama's very name comes before a loose match.
        if not is_known and (unpulled := await self._list_unpulled_models(request, name)):
            return unpulled[0]
        entries = {entry.name: entry for entry in self._list_usable_models(request)}
        sources = {entry.name: entry.source for entry in entries.values() if not entry.alias_of}
        if match := name if name in entries else match_model_name(name, sources):
            [entry] = await self._with_contexts([entries[match]])
            return entry
        raise make_unknown_model_error(requested, entries)

    async def list_models(self, request: Request) -> Response:
        models = [
            self._format_for_openai(request, model)
            for model in await self._list_models_and_aliases(request)
        ]
        page_bounds = {"first_id": models[0]["id"], "last_id": models[-1]["id"]} if models else {}
        return json_response({"object": "list", "data": models, "has_more": False, **page_bounds})

    async def get_model(self, request: Request) -> Response:
        model = await self._find_model(request, request.path_params["id"])
        entry = self._format_for_openai(request, model)
        if is_ollama_source(model.source) and not model.unpulled:
            view = await self._daemon.model_settings.show(model.name)
            entry["warning"] = view.ignored if view.has_own_template else ""
        return json_response(entry)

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
            "pulled": model.is_pulled,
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
        # A model takes its memory once, so another name of its load is listed only in its place.
        entries = self._list_usable_models(request)
        names = {entry.name for entry in entries}
        status = self._daemon.status()
        for model in entries:
            others = {model.model, status.load_of(model.name)} - {model.name}
            if model.state != "loaded" or others & names:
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
        identity = model.revision or model.model
        return {
            "name": _add_default_tag(model.name),
            "model": _add_default_tag(model.name),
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
        view, metadata = await self._describe(model, with_arrays=bool(body.verbose))
        content = {
            "modelfile": view.modelfile,
            "system": view.effective.get("system", ""),
            "messages": view.messages,
            "parameters": _format_parameters(view, model.context),
            "license": view.license,
            "modified_at": _format_date(self._modified_at(model)),
            "details": _details_json(model.details),
            "model_info": metadata if request.state.may_see_paths else hide_paths_in(metadata),
            "capabilities": model.capabilities,
            "state": model.state,
        }
        if "insert" in model.capabilities:
            # Editors such as Continue look for `.Suffix` here, and not at the capabilities.
            content["template"] = "{{ .Prompt }}{{ .Suffix }}"
        return json_response(content)

    async def _describe(
        self, model: _ListedModel, *, with_arrays: bool
    ) -> tuple[SettingsView, dict[str, Any]]:
        """Return the settings of a model or a variant, and the metadata of its file."""
        settings = self._daemon.model_settings
        metadata: dict[str, Any] = {}
        if model.unpulled:
            unpulled = self._daemon.models.unpulled
            config, metadata = await unpulled.describe(model.unpulled, with_arrays=with_arrays)
            view = describe_model(model.name, ModelSettings(), config)
        else:
            view = await settings.show(model.name)
            if model.details.format == "gguf":
                metadata = await settings.read_gguf_metadata(model.model, with_arrays=with_arrays)
        return view, metadata | _model_info(model)


def _rename(entry: _ListedModel, name: str) -> _ListedModel:
    """Return the entry of a variant or an alias."""
    return msgspec.structs.replace(entry, name=name, alias_of=entry.model)


def _describe_unpulled_model(model: UnpulledModel) -> _ListedModel:
    summary = model.summary
    return _ListedModel(
        model.name,
        str(model.manifest),
        summary.weight_bytes,
        list(summary.capabilities),
        0,
        "on_disk",
        details=summary.details,
        is_pulled=False,
        unpulled=model,
    )


def _add_default_tag(name: str) -> str:
    return name if ":" in name.rpartition("/")[2] else f"{name}:latest"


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


def _format_parameters(view: SettingsView, context: int) -> str:
    """Format the settings that Ollama has too, as it does."""
    own = ("system", "reasoning", "truncate", *LOAD_FIELDS)
    values = {field: value for field, value in view.effective.items() if field not in own}
    if view.seed is not None:
        values["seed"] = view.seed
    # Clients take `num_ctx` for the context that they get, which may be less than the setting.
    if context and (view.settings.context or view.inherited.context):
        values["context"] = context
    lines = list_parameters(values)
    return "\n".join(f"{name:30} {msgspec.json.encode(value).decode()}" for name, value in lines)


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
