"""Compares pxd with llama-server on simulated cards that charge each operation its price."""

import os
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from pxd.models.formats.gguf import read_header
from pxd.store.importers.file_names import find_draft_files
from pxd.wire import MAX_MTP_TOKENS
from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks import netns
from tests.checks.bench.bench import say
from tests.checks.bench.card_scenarios import (
    agents,
    cache,
    decode,
    decoders,
    guest,
    prompt,
    session,
    subagents,
)
from tests.checks.bench.card_servers import (
    MODEL,
    Home,
    Server,
    serve_with_llama_server,
    serve_with_pxd,
)
from tests.checks.bench.delay import LINKS
from tests.checks.bench.llama import RPC_SERVERS, find_program
from tests.checks.bench.race import Rows, check_scenarios, has_failures, print_table, race
from tests.checks.households.computer import parse_household
from tests.checks.households.stand_in import write_stand_in

SCENARIOS: dict[str, Callable[..., Rows]] = {
    "prompt": prompt,
    "session": session,
    "decode": decode,
    "cache": cache,
    "guest": guest,
    "agents": agents,
    "subagents": subagents,
    "decoders": decoders,
    "none": lambda _: iter(()),
}
TUNED_OPTIONS = "-c 147456 -ub 2048 -np 4 -kvu"
LLAMA_OPTIONS = {
    "untuned": "-c 75840",
    "tuned": TUNED_OPTIONS,
    "backend-sampling": f"{TUNED_OPTIONS} --backend-sampling",
}
HOST_LAYERS_AT_16_GIB = {"untuned": 24, "tuned": 30, "backend-sampling": 30}
"""How many layers of Qwen3.6-35B keep their experts in RAM with those options."""
RPC_OPTIONS = "-c 65536 -np 4 -kvu"


def card(
    scenarios: Annotated[
        list[str] | None,
        typer.Argument(
            help="In the cards' seconds: prompt[:TOKENS], guest[:TOKENS], "
            "agents[:COUNT[:TOKENS[:KEYS]]], cache[:CHATS[:TOKENS]]. "
            "On the clock: session[:TOKENS[:OUTPUT]], "
            "decode[:TOKENS[:OUTPUT]], subagents[:COUNT[:PREFIX]], decoders[:COUNT[:TOKENS]]. "
            "Or none. Default: all but session and cache, or for a split those on the clock."
        ),
    ] = None,
    machines: Annotated[str, typer.Option(help="As for scripts/households.")] = "rtx-5070-ti:64",
    model: Annotated[str, typer.Option(help="A model of the catalog.")] = "qwen3.6:35b",
    kv_bits: Annotated[int, typer.Option(help="16 or 8.")] = 16,
    drafts: Annotated[bool, typer.Option(help="Whether the servers may speculate.")] = True,
    servers: Annotated[
        str,
        typer.Option(
            help="The columns. Default: pxd,untuned,tuned,backend-sampling, or pxd,rpc for a split."
        ),
    ] = "",
    links: Annotated[
        str, typer.Option(help="Between machines. Only session tries more than the first.")
    ] = "gigabit,wifi",
    layers: Annotated[
        str, typer.Option(metavar="N,N...", help="For rpc, of each machine. Default: as for pxd.")
    ] = "",
    llama: Annotated[str, typer.Option(help="Further options of llama-server.")] = "",
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
) -> None:
    """Agents and a guest on priced cards, beside llama-server or its RPC. Needs root.

    llama-server must be linked dynamically, and be built from the source of pxd's llama.cpp, with
    -DGGML_RPC=ON for a split.
    """
    is_split = "," in machines
    if not scenarios:
        scenarios = ["session"] if is_split else ["prompt", "guest", "agents"]
        scenarios += ["decode", "subagents", "decoders"]
    known_servers = ["pxd", "rpc"] if is_split else ["pxd", *LLAMA_OPTIONS]
    names = servers.split(",") if servers else known_servers
    check_scenarios(scenarios, SCENARIOS)
    unknown = set(names).difference(known_servers) | set(links.split(",")).difference(LINKS)
    if unknown:
        listed = ", ".join(sorted(unknown))
        raise typer.BadParameter(f"no such server or link for these machines: {listed}")
    if names[0] == "rpc" and not layers:
        raise typer.BadParameter("rpc needs --layers, unless pxd runs before it")
    if layers and layers.count(",") != machines.count(","):
        raise typer.BadParameter("--layers needs a number for each machine")
    program = "" if names == ["pxd"] else find_program(programs, ["llama-server"])
    rpc_server = find_program(programs, RPC_SERVERS) if "rpc" in names else ""
    if reason := netns.why_not():
        sys.exit(reason)
    rpc_layers = [int(count) for count in layers.split(",") if count]

    @contextmanager
    def serve(name: str, _scenarios: Sequence[str]) -> Iterator[Server]:
        if name == "pxd":
            serving = serve_with_pxd(home, has_drafts=drafts)
        elif name == "rpc":
            options = f"{RPC_OPTIONS} {llama}"
            say(f"  llama-server {options}, with layers {rpc_layers}")
            command = [program, *shlex.split(options)]
            serving = serve_with_llama_server(home, command, rpc_server, rpc_layers)
        else:
            serving = _serve_on_one_machine(name, home, program, llama)
        with serving as server:
            if rpc_server and not rpc_layers:
                rpc_layers.extend(server.count_layers())
            yield server

    # /tmp may be in RAM, and pxd offloads gigabytes of KV.
    with TemporaryDirectory(prefix="pxd-bench-", dir="/var/tmp") as root:
        try:
            file = write_stand_in(model, Path(root, "model", f"{MODEL}.gguf"))
            home = Home(parse_household(machines), model, file, kv_bits, links.split(","))
            if drafts and "--spec-type" not in llama:
                llama = f"{_draft_options(file)} {llama}"
            # Each scenario gets a new server, as leftovers in its caches would change the result.
            columns = race(names, serve, [[scenario] for scenario in scenarios], SCENARIOS)
        except (Unavailable, ValueError) as error:
            sys.exit(str(error))
    print(
        f"{model} on a simulated {machines}, not a GPU; the host's load is {os.getloadavg()[1]:.1f}"
    )
    print(
        "Times without a unit are seconds that the busiest card has charged, unless on the clock."
    )
    print_table(columns, [("pxd", name) for name in names if name != "pxd"])
    raise typer.Exit(has_failures(columns))


def _draft_options(file: Path) -> str:
    """Return the options with which llama-server uses the drafter that pxd does."""
    length = f"--spec-draft-n-max {MAX_MTP_TOKENS} --spec-draft-p-min 0"
    if draft_files := find_draft_files(file):
        return f"-md {draft_files[0]} {length}"
    has_head = read_header(file).setting("nextn_predict_layers")
    return f"--spec-type draft-mtp {length}" if has_head else ""


def _serve_on_one_machine(
    name: str, home: Home, program: str, options: str
) -> AbstractContextManager[Server]:
    options = f"{LLAMA_OPTIONS[name]} {options}"
    expert_bytes = max(home.cost.expert_bytes)
    if expert_bytes and "--n-cpu-moe" not in options:
        missing_bytes = (16 - home.machines[0].gpus[0].memory_gib) * 2**30
        host_layers = HOST_LAYERS_AT_16_GIB[name] + round(missing_bytes / expert_bytes)
        options += f" --n-cpu-moe {max(0, host_layers)}"
    say(f"  llama-server {options}")
    return serve_with_llama_server(home, [program, *shlex.split(options)])
