"""`pxd drain` and `pxd resume`: take a node out of service gracefully, or put it back."""

import sys
from typing import Annotated

import typer

from pxd.api_types.operations import MAX_DRAIN_S, DrainCost, DrainResult
from pxd.api_types.status import ClusterStatus
from pxd.api_types.usage import RequestList
from pxd.cli import progress
from pxd.cli.http_client import Client
from pxd.cli.options import (
    CommandError,
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    parse_duration_option,
    print_result,
    print_wrapped,
)
from pxd.units import format_layer_range
from pxd.views.drain import (
    describe_drain_cost,
    explain_blocked_drain,
    format_node_argument,
    format_until_suffix,
)
from pxd.views.formats import disambiguate_names, format_list, pluralize, sanitize
from pxd.views.messages import with_lines

HELP = build_help(
    "Free a machine's memory by moving its layers and requests to other machines. It stays in "
    "the cluster and still serves the API. It remains drained, even after a restart, until `pxd "
    "resume`. The command first says what that costs. If the others cannot hold a pinned model "
    "with its context, it changes nothing unless you add --force.\n\n"
    "While another machine can take its clients, a drained machine answers /readyz with 503, so "
    "that a load balancer stops sending it requests.",
    ("pxd drain", "drain this machine and wait"),
    ("pxd drain --force --for 2h", "free it right away, for two hours"),
    ("pxd drain ben", "drain another machine"),
    ("pxd resume", "put it back in service"),
)
RESUME_HELP = build_help(
    "Put a drained machine back in service.",
    ("pxd resume", "this machine"),
    ("pxd resume ben", "another machine"),
)

NodeName = Annotated[
    str | None,
    typer.Argument(
        metavar="MACHINE", help="A name, a peer id or an id prefix. Default: this machine."
    ),
]


def drain(
    node_name: NodeName = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Free the memory right away, even if a model has to stop. Running requests "
            "continue once other machines have loaded the layers, and fail if they cannot.",
        ),
    ] = False,
    duration: Annotated[
        str | None,
        typer.Option(
            "--for", metavar="TIME", help="Resume automatically after this time: 45m, 2h."
        ),
    ] = None,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    seconds = None if duration is None else parse_duration_option(duration, "--for")
    if seconds is not None and not 0 < seconds <= MAX_DRAIN_S:
        raise UsageError("--for must be greater than 0 and at most a year")
    client = Client(node, data_dir).for_managing()
    body = {"node": node_name, "force": force, "seconds": seconds}
    drained_before = {node.id for node in client.status().nodes if node.drained}
    if not as_json:
        cost = client.control("drain/cost", DrainCost, body)
        if not cost.blocked_by:  # Otherwise the refusal explains it.
            print_wrapped(describe_drain_cost(cost))
            sys.stdout.flush()
    result = client.control("drain", DrainResult, body)
    name = sanitize(result.node.name or result.node.id)
    peer = result.node.id
    argument = format_node_argument(result.node.name, peer, client.status()) if node_name else ""
    undo = f"pxd resume{argument}"
    print_result(
        result,
        f"{name} is drained{format_until_suffix(result.until)}; `{undo}` undoes that.",
        as_json=as_json,
    )
    if no_wait:
        return
    with progress.exit_on_ctrl_c("the drain continues", undo=undo):
        try:
            status = progress.poll_until_done(
                client, lambda status: _drain_progress(status, peer), quiet=as_json
            )
        except progress.GaveUp as error:
            # The forecast cannot know that a load will fail, or that another machine will leave.
            if peer not in drained_before:
                client.control("resume", DrainResult, {"node": peer})
                raise CommandError(with_lines(str(error), f"{name} is back in service")) from error
            raise
    if not as_json:
        requests = client.control("requests", RequestList).requests
        machine = disambiguate_names({node.id: node.name for node in status.nodes}).get(peer)
        num_requests = sum(1 for request in requests if request.machine == machine)
        print_wrapped(_format_outcome(status, name, num_requests, force=force))


def resume(
    node_name: NodeName = None, node: Node = None, data_dir: DataDir = None, as_json: Json = False
) -> None:
    result = Client(node, data_dir).control("resume", DrainResult, {"node": node_name})
    done = "is back in service" if result.changed else "was not drained"
    print_result(result, f"{sanitize(result.node.name or result.node.id)} {done}.", as_json=as_json)


def _format_outcome(status: ClusterStatus, name: str, num_requests: int, *, force: bool) -> str:
    """`num_requests` are those of the drained node's own clients."""
    free = f"{name} has no models loaded now"
    stopped = [sanitize(model.name) for model in status.models if model.is_blocked]
    if force and stopped:
        return (
            f"{free}. Without it, {format_list(stopped)} cannot be loaded; `pxd status` says why."
        )
    if loading := [sanitize(model.name) for model in status.models if model.state == "loading"]:
        return f"{free}. Requests wait while others load {format_list(loading)}."
    if num_requests:
        count = pluralize(num_requests, "request")
        return f"{free}. Stopping it would end {count} of its own clients; see `pxd requests`."
    return f"{free}. It is safe to stop it."


def _drain_progress(status: ClusterStatus, peer: str) -> str | None:
    """Say what the drain still waits for, or return None once it is complete.

    Raises `progress.CannotProceed` if the drain is blocked or was canceled.
    """
    target = next((node for node in status.nodes if node.id == peer), None)
    if target is None or not target.live:
        return None
    if not target.drained:
        # This may also be gossip that has not arrived yet. The caller retries for a few seconds.
        raise progress.CannotProceed(
            f"{sanitize(target.name)} was resumed before its drain finished"
        )
    if target.drain_blocked_by:
        who = format_node_argument(target.name, peer, status)
        remedy = f"Free the memory anyway: `pxd drain --force{who}`"
        raise progress.CannotProceed(with_lines(explain_blocked_drain(target, status), remedy))
    if target.stages:
        loaded_stages = ", ".join(
            f"{sanitize(stage.model)} {format_layer_range(stage.start, stage.end)}"
            for stage in target.stages
        )
        return progress.append_loading_stages(f"waiting for it to unload {loaded_stages}", status)
    # The node may be about to load what is planned for it.
    return "waiting for a plan without it" if peer in _collect_planned_nodes(status) else None


def _collect_planned_nodes(status: ClusterStatus) -> set[str]:
    node_ids: set[str] = set()
    for model in status.models:
        for placement in (*model.pipelines, *model.retiring):
            for stage in placement:
                node_ids.add(stage.node)
        node_ids.update(spare.node for spare in model.spares)
    return node_ids
