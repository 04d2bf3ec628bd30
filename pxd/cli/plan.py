"""`pxd plan`: show which node would hold what, how fast that is, and which machine would help."""

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from pxd.cli.http_client import Client
from pxd.cli.models.options import Context, Prefer, WithVision, context_tokens
from pxd.cli.options import DataDir, Json, Node, UsageError, print_json, with_examples
from pxd.cli.output import screen_width, show
from pxd.planning.machines import MACHINES, MachineSpec, find_machine
from pxd.planning.result import Strategy
from pxd.views.tables import Column, table

MAX_WHAT_IF = 8

HELP = with_examples(
    "Plan a model for the live cluster, or for machines that need not exist: who holds which "
    "layers, and what one more machine would change or how much memory is missing. Speeds are "
    "measured ones for the live cluster, and theoretical limits for a cluster file.\n\n"
    'The cluster file is {"nodes": [NODE, ...], "rtt_ms": {"a": {"b": 1.0}}, '
    '"bandwidth_gbps": {"a": {"b": 1.25}}, "water_fill_only": ["a", "b"]}; all but the nodes may '
    "be left out. Every gbps is in gigabytes a second (1e9 bytes), not in bits. "
    "water_fill_only asks for one pipeline of these nodes in this order. "
    'A NODE is {"id": "a", "machine": "rtx-4090"}, or {"id": "a", "num_gpus": 1, '
    '"tflops_fp16": 165, "memory_gib": 24, "memory_bandwidth_gbps": 1008} with the specs of one '
    "of its GPUs. Each GPU gets a stage of its own, but greedy, dp and ratios add them up. "
    '"count": 3 stands for a-1, a-2 and a-3. All of that memory is used, '
    "whereas a live node offers only a part of its own.\n\n"
    "Exit code: 0 with a plan, 1 if the model does not fit (the output says what is missing) or "
    "no daemon answers, 2 for input that cannot be used.",
    ("pxd plan", "the live cluster"),
    ("pxd plan --what-if rtx-4090", "with one more machine"),
    ("pxd plan --prefer latency", "with groups, and faster cables"),
    ("pxd plan --model Qwen/Qwen3-32B --cluster home.json", "machines of a file"),
    ("pxd plan --machines", "list the known machines"),
)


def plan(
    model: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="A name of `pxd search` or `pxd list`, a directory, a hub id, or a .json file: a "
            "config.json or plain cost fields. By default what the cluster has loaded.",
        ),
    ] = None,
    cluster: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Plan for the machines in this JSON file.")
    ] = None,
    strategy: Annotated[
        Strategy,
        typer.Option(
            help="How nodes are divided into pipelines; auto beats the others, but gives up to 15% "
            "of the tokens/s for a second pipeline, which survives the loss of a node."
        ),
    ] = "auto",
    context: Context = None,
    vision: WithVision = None,
    prefer: Prefer = None,
    param_ratio: Annotated[
        float | None,
        typer.Option(
            metavar="R",
            help="Plan by ratios, as greedy and dp do: the fraction of memory for weights, by "
            "default 0.75.",
        ),
    ] = None,
    kv_ratio: Annotated[
        float | None,
        typer.Option(metavar="R", help="The fraction of memory for the KV cache, by default 0.2."),
    ] = None,
    what_if: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MACHINE", help="Also say what this machine would change. Repeatable."
        ),
    ] = None,
    machines: Annotated[bool, typer.Option("--machines", help="List the known machines.")] = False,
    as_json: Json = False,
    node: Node = None,
    data_dir: DataDir = None,
) -> None:
    if machines:
        _list_machines(as_json=as_json)
        return
    from pxd.cli.plan_inputs import (
        in_bytes,
        query_from_daemon,
        query_from_file,
        with_shares,
        with_vision_choice,
    )
    from pxd.views.plan import PlanView
    from pxd.views.plan_report import make_report, to_json

    wanted, tokens = _wanted(what_if or []), context_tokens(context or "auto")
    if cluster is not None:
        query = query_from_file(cluster, model)
    else:
        query = query_from_daemon(Client(node, data_dir), model)
    if strategy == "auto" and not query.order and param_ratio is None and kv_ratio is None:
        query = replace(in_bytes(query, tokens), prefer=prefer or query.prefer)
    elif not tokens and prefer != "latency":
        query = replace(with_shares(query, param_ratio, kv_ratio), prefer="throughput")
    else:
        option = "--context" if tokens else "--prefer latency"
        raise UsageError(f"{option} needs --strategy auto, without ratios or water_fill_only")
    report = make_report(with_vision_choice(query, vision), strategy, wanted)
    if as_json:
        print_json(to_json(report))
    else:
        show(PlanView(report))
    if report.plan.shortage is not None:
        raise typer.Exit(1)


def _wanted(names: list[str]) -> list[MachineSpec]:
    if len(names) > MAX_WHAT_IF:
        raise UsageError(f"--what-if: at most {MAX_WHAT_IF} machines at once")
    try:
        return [find_machine(name) for name in names]
    except ValueError as error:
        raise UsageError(f"--what-if: {error}; `pxd plan --machines` lists all") from error


def _list_machines(*, as_json: bool) -> None:
    if as_json:
        print_json(MACHINES)
        return
    show(
        table(
            Column("machine", [each.name for each in MACHINES]),
            Column("memory", [f"{each.memory_gib:g} GiB" for each in MACHINES]),
            Column("fp16", [f"{each.tflops:g} TFLOP/s" for each in MACHINES]),
            Column("bandwidth", [f"{each.bandwidth:g} GB/s" for each in MACHINES]),
            Column("source", [each.source for each in MACHINES], min_width=12),
            width=screen_width(),
        )
    )
