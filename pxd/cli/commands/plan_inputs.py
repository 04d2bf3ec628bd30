"""Builds the planner's input for `pxd plan`, from files or from a running daemon.

`query_from_file` and `query_from_daemon` create a `PlanQuery`, and the `apply_` functions then
adjust it to the command's options. A vision model has two costs, with and without its encoder:
`query.inputs.model` is the one being planned, and `query.other_cost` is the alternative.

Memory is budgeted in one of two ways:
- In bytes, as the leader does (`apply_byte_budget`). This is the default.
- *By ratios* (`apply_memory_ratios`): fixed fractions of it go to weights and to the KV cache.
  `--param-ratio`, `--kv-ratio` and any `--strategy` but auto select this. So does the key
  "water_fill_only" of a cluster file, which lists the nodes of one pipeline in order, and leaves
  only the division of layers to the planner.
"""

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from pxd.admin.status.planner_inputs import Planning
from pxd.bounds import MAX_DEVICES
from pxd.cli import progress
from pxd.cli.http_client import Client
from pxd.cli.options import UsageError
from pxd.cluster.causes import Support
from pxd.cluster.context_limits import context_limits
from pxd.cluster.model_names import resolve_model_name
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.records import LLAMA_CPP, NodeRecord
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import (
    inputs_from_records,
    members_supporting,
    offer_labels,
    schedulable_nodes,
)
from pxd.control.predict import predict
from pxd.control.usual_cluster import UsualCluster, find_usual_cluster
from pxd.machine.install_advice import how_to_add
from pxd.models.catalog import find_catalog_entry
from pxd.models.errors import ModelError
from pxd.models.file_choice import choose_files, with_kv_bits
from pxd.planning.cluster_file import MAX_BYTES, MAX_NODES, ClusterSpec, decode_json, parse_cluster
from pxd.planning.context import can_hold_model, make_plan_settings
from pxd.planning.model import CLASSIC_RATIOS, ModelCost
from pxd.planning.replan import replan
from pxd.planning.result import ClusterPlan
from pxd.text import TextError, decode_utf8
from pxd.views.causes import NO_ENCODER, explain_cause
from pxd.views.formats import disambiguate_names, format_size
from pxd.views.plan_report import PlanQuery


class _ModelCosts(NamedTuple):
    text_only: ModelCost
    with_vision: ModelCost | None = None
    why_no_images: str = ""


def query_from_file(path: Path, model: str | None, *, by_ratios: bool) -> PlanQuery:
    """Build the query for the machines in a cluster file. Raises `UsageError`.

    A plan `by_ratios` treats all GPUs of a node as one.
    """
    if model is None:
        raise UsageError("--cluster needs a model")
    try:
        cluster = parse_cluster(_read_limited(path))
    except ValueError as error:
        raise UsageError(f"{path}: {error}") from error
    has_fixed_pipeline = bool(cluster.order)  # `order` is the file's "water_fill_only".
    if by_ratios or has_fixed_pipeline:
        # Use the file's figures as they are, instead of simulating nodes with devices.
        query = _build_query(model, UsualCluster(), all_mlx=cluster.all_mlx)
        inputs = replace(query.inputs, offers=cluster.offers, links=cluster.links)
    else:
        nodes = _make_node_records(cluster)
        query = _build_query(model, UsualCluster(nodes, nodes), all_mlx=cluster.all_mlx)
        inputs = replace(query.inputs, links=cluster.links)
    return replace(query, inputs=inputs, machines=cluster.machines, order=cluster.order)


def _make_node_records(cluster: ClusterSpec) -> list[NodeRecord]:
    """Make a record for each node of a cluster file. Raises `UsageError`."""
    gpu_counts = [len(node.gpus) for node in cluster.nodes.values()]
    if max(gpu_counts) >= MAX_DEVICES or sum(gpu_counts) > MAX_NODES:
        raise UsageError(
            f"the limit is {MAX_DEVICES - 1} GPUs per machine and {MAX_NODES} in total; --strategy "
            "dp treats each machine's GPUs as one"
        )
    nodes = [
        make_hypothetical_node(name, *node.gpus, ram_gib=node.ram_gib)
        for name, node in cluster.nodes.items()
    ]
    # The planner calls the second device of node "a" "a#1", which could also be a node's id.
    ambiguous = [node.id for node in nodes if "#" in node.id]
    if ambiguous and any(len(node.devices) > 1 for node in nodes):
        raise UsageError(
            f"{ambiguous[0]!r}: ids cannot contain # when a machine has several devices"
        )
    return nodes


def _build_query(model: str, usual: UsualCluster, *, all_mlx: bool = False) -> PlanQuery:
    """Build the query for a model. A catalog name gets the files that `pxd pull` would choose.

    `all_mlx` says that every node of a cluster file runs MLX. Only `_read_costs_from_json` uses it.
    """
    nodes = usual.present
    entry = find_catalog_entry(model)
    if entry is None:
        costs = _read_model_costs(model, all_mlx=all_mlx)
        return PlanQuery(
            model,
            inputs_from_records(model, costs.text_only, nodes),
            labels=offer_labels(nodes),
            other_cost=costs.with_vision,
            why_no_images=costs.why_no_images,
        )
    choice = choose_files(entry, usual.nodes)
    repository = choice.repository
    if usual.nodes and not any(map(repository.runs_on, usual.nodes)):
        engine = LLAMA_CPP if entry.gguf else repository.executors[-1]
        raise UsageError(
            f"no machine has an engine for {entry.name}. To add one, {how_to_add(engine)}, and "
            "start pxd without `--executor`. `pxd search` lists the models that run now"
        )
    query = PlanQuery(
        model,
        inputs_from_records(model, entry.cost(repository), filter(repository.runs_on, nodes)),
        labels=offer_labels(nodes),
        files=repository.id,
        counts_on=usual.describe_awaited(choice.inputs, choice.plan),
        other_cost=entry.cost_with_vision(repository),
    )
    return _with_8_bit_kv(query) if choice.kv_bits == 8 else query


def query_from_daemon(client: Client, model: str | None) -> tuple[PlanQuery, Planning]:
    """Build the query for the running cluster; by default, for its loaded model.

    Raises `CommandError` if the daemon or the model cannot be read.
    """
    sources = {stored.name: stored.source or stored.name for stored in client.status().stored}
    stored_name = None
    if model and not os.path.exists(model):
        stored_name = resolve_model_name(model, sources)
    wanted = stored_name or model or ""
    path = f"/cluster/planning?model={quote(wanted, errors='replace')}"
    live = client.get(path, Planning, no_timeout=True)  # It waits for the cluster to form.
    if model is None and not live.model:
        raise UsageError("no model is loaded; name one, as in `pxd plan qwen3:8b`")
    usual = find_usual_cluster(live.idle.members, live.absent)
    if live.model:
        return replace(query_for_known_model(live), absent=usual.describe_absent()), live
    source = sources[stored_name] if stored_name else _resolve_local_model(wanted)
    nodes = usual.present
    query = replace(_build_query(source, usual), absent=usual.describe_absent())
    if live.idle.settings.for_model(wanted).kv_bits == 8 and query.kv_bits == 16:
        query = _with_8_bit_kv(query)
    sized = apply_byte_budget(query, 0)
    spec = ModelSpec.from_costs(sized.inputs.model, sized.other_cost)
    capable = {live.idle.members[offer.node].record.software for offer in query.inputs.offers}
    refusals = {Support(node.software, "refused") for node in nodes if node.software not in capable}
    names = disambiguate_names({node.id: node.name for node in nodes})
    # There are no measured speeds for this model. The default, None, would tell the report that the
    # machines come from a cluster file.
    query = replace(query, model=wanted, names=names, measured={}, records=tuple(nodes))
    return query, replace(live, model=wanted, spec=replace(spec, support=tuple(refusals)))


def query_for_known_model(live: Planning) -> PlanQuery:
    spec = live.spec
    options = live.idle.settings.for_model(live.model).options
    nodes = list(schedulable_nodes(members_supporting(spec.support, live.idle.members)))
    why_no_images = spec.why_no_images if spec.has_vision_encoder else None
    return PlanQuery(
        live.model,
        inputs_from_records(live.model, spec.cost, nodes, options.context),
        disambiguate_names({node.id: node.name for node in nodes}),
        labels=offer_labels(nodes),
        measured=dict(live.measured),
        other_cost=spec.cost_with_vision,
        why_no_images=explain_cause(why_no_images, live.model, {}),
        vision=options.vision,
        kv_bits=options.kv_bits,
        replicas=options.replicas or 1,
        records=tuple(nodes),
    )


def apply_prediction(
    query: PlanQuery, live: Planning, context: int | None, wants_vision: bool | None
) -> PlanQuery:
    """Add what the leader would do. For None, the model's own setting counts."""
    members = live.idle.members
    options = live.idle.settings.for_model(live.model).options
    if context is not None:
        options = replace(options, context=context)
    if wants_vision is not None:
        options = replace(options, vision="on" if wants_vision else "off")
    model = predict(live.idle, live.model, live.spec, options)
    if model.cause and model.cause.code != "no-memory":
        return replace(query, obstacle=explain_cause(model.cause, live.model, members))
    if model.replan_inputs is None:
        shortage = model.cause.shortage if model.cause else None
        return replace(query, predicted=ClusterPlan(shortage=shortage))
    if model.why_no_images and not query.why_no_images and live.spec.has_vision_encoder:
        query = replace(query, why_no_images=explain_cause(model.why_no_images, live.model, {}))
    plan = replace(replan(model.replan_inputs), context=context_limits(model, members).advertised)
    # With one more machine, the context is chosen again.
    planned = model.replan_inputs.inputs
    settings = replace(query.inputs.settings, min_requests=planned.settings.min_requests)
    inputs = replace(planned, settings=settings)
    return replace(query, inputs=inputs, predicted=plan, other_cost=live.spec.cost)


def _resolve_local_model(name: str) -> str:
    """Return the source of another program's usable model of this name, or else the name."""
    from pxd.store.importers.local import why_unusable
    from pxd.store.importers.local_models import find_local_model

    if os.path.exists(name):
        return name
    model = find_local_model(name)
    if model is None or why_unusable(model.path):
        return name
    return model.path


def _with_8_bit_kv(query: PlanQuery) -> PlanQuery:
    inputs = replace(query.inputs, model=with_kv_bits(query.inputs.model, 8))
    other = with_kv_bits(query.other_cost, 8) if query.other_cost else None
    return replace(query, inputs=inputs, other_cost=other, kv_bits=8)


def apply_vision_option(query: PlanQuery, wants_vision: bool | None) -> PlanQuery:
    """Return the query with or without the vision encoder.

    If `wants_vision` is None, keep the encoder unless the model fits only without it. Raises
    `UsageError` if the encoder is wanted but unavailable.
    """
    current = query.inputs.model
    other = query.other_cost
    if other is None:
        if wants_vision:
            raise UsageError(f"cannot use --vision: {query.why_no_images or NO_ENCODER}")
        return query
    text_only, with_vision = (other, current) if current.vision else (current, other)
    if wants_vision is None and query.vision != "auto":
        wants_vision = query.vision == "on"
    inputs = replace(query.inputs, model=text_only)
    fits_with_vision = can_hold_model(replace(inputs, model=with_vision))
    fits_as_text = can_hold_model(inputs)
    fits_only_as_text = fits_as_text and not fits_with_vision
    if wants_vision or (wants_vision is None and not fits_only_as_text):
        return replace(
            query, inputs=replace(inputs, model=with_vision), other_cost=text_only, why_no_images=""
        )
    saved = f"that saves {format_size(with_vision.vision_bytes)}"
    why = f"its vision encoder is switched off, and {saved}"
    if wants_vision is None:
        why = f"its vision encoder is left out to make room, and {saved}; --vision keeps it"
    return replace(query, inputs=inputs, other_cost=with_vision, why_no_images=why)


def apply_byte_budget(query: PlanQuery, context: int) -> PlanQuery:
    """Make the query budget memory in bytes, as a leader does. A `context` of 0 means auto."""
    from pxd.planning.cost.config import with_windows_as_state

    cost = with_windows_as_state(query.inputs.model)
    settings = query.inputs.settings
    if context:
        settings = replace(make_plan_settings(cost, context), min_requests=settings.min_requests)
    inputs = replace(query.inputs, model=cost, settings=settings)
    other = with_windows_as_state(query.other_cost) if query.other_cost else None
    return replace(query, inputs=inputs, other_cost=other)


def apply_memory_ratios(query: PlanQuery, weights: float | None, kv: float | None) -> PlanQuery:
    """Make the query budget fixed fractions of memory for weights and KV cache.

    None selects the default fraction. Raises `UsageError` for invalid ones.
    """
    for option, share in (("--param-ratio", weights), ("--kv-ratio", kv)):
        if share is not None and not 0 < share <= 1:
            raise UsageError(f"{option} must be above 0 and at most 1, not {share:g}")
    defaults = CLASSIC_RATIOS
    weights = defaults.weight_share if weights is None else weights
    kv = defaults.kv_share if kv is None else kv
    if weights + kv > 1:
        raise UsageError(f"--param-ratio {weights:g} and --kv-ratio {kv:g} add up to more than 1")
    shares = replace(defaults, weight_share=weights, kv_share=kv)
    # The memory outside these two fractions covers all overheads.
    offers = (replace(offer, reserved=0, overhead=0) for offer in query.inputs.offers)
    inputs = replace(query.inputs, settings=shares, offers=tuple(offers))
    return replace(query, inputs=inputs)


def _read_model_costs(name: str, *, all_mlx: bool) -> _ModelCosts:
    """Return a model's text-only cost, and its cost with vision or why it has none."""
    path = Path(name)
    try:
        if path.suffix == ".json":
            costs = _read_costs_from_json(path, all_mlx)
        else:
            costs = _read_costs_from_metadata(_resolve_local_model(name))
    except (ValueError, ModelError) as error:
        raise UsageError(f"{name}: {error}") from error
    if not costs.text_only.layers:
        raise UsageError(f"{name}: the model has no layers")
    return costs


def _read_costs_from_metadata(name: str) -> _ModelCosts:
    """Read a GGUF file, a directory or a Hugging Face model, without downloading weights."""
    from pxd.models.read_cost import read_cost_with_vision
    from pxd.serving.model_manager.planned_cost import read_planned_cost
    from pxd.store.importers.preview import preview

    try:
        with ExitStack() as stack:
            show_progress = stack.enter_context(
                progress.open_spinner(quiet=not sys.stderr.isatty())
            )
            show_progress("reading the model's sizes")
            directory = stack.enter_context(preview(name))
            cost = read_planned_cost(directory)
            cost_or_reason = read_cost_with_vision(directory, cost)
            if isinstance(cost_or_reason, str):
                return _ModelCosts(cost, why_no_images=cost_or_reason)
            return _ModelCosts(cost, with_vision=cost_or_reason)
    except ModelError as error:
        raise UsageError(str(error)) from error


def _read_costs_from_json(path: Path, all_mlx: bool) -> _ModelCosts:
    """Read a Hugging Face config.json or plain cost fields.

    Cost fields have a separate size of weights on MLX, which applies if `all_mlx` is set.
    """
    from pxd.models.vision import add_vision_cost
    from pxd.planning.cost.config import cost_from_config
    from pxd.planning.cost.reference import read_cost_fields, to_model_cost

    content = decode_json(_read_limited(path), dict[str, Any])
    if "model_type" in content:
        cost = cost_from_config(content)
        return _ModelCosts(cost, add_vision_cost(cost, content))
    return _ModelCosts(to_model_cost(read_cost_fields(content), mlx=all_mlx))


def _read_limited(path: Path) -> bytes:
    """Read UTF-8 of at most `MAX_BYTES`, from any file. Raises `UsageError`."""
    try:
        with path.expanduser().open("rb") as file:
            raw = file.read(MAX_BYTES + 1)
    except (OSError, RuntimeError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise UsageError(f"cannot read {path}: {reason}") from error
    if len(raw) > MAX_BYTES:
        raise UsageError(f"{path} is larger than {MAX_BYTES >> 20} MiB")
    try:
        return decode_utf8(raw).encode()
    except TextError as error:
        raise UsageError(f"{path}: {error}") from error
