"""Times pxd beside tuned peers on this machine's NVIDIA GPU."""

import shutil
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from pxd.cluster.records import LLAMA_CPP
from pxd.executors.environments import describe_versions, is_installed
from pxd.models.catalog import find_catalog_entry
from pxd.settings import FAST_PATHS
from tests.checks import netns
from tests.checks.bench import gpu_servers
from tests.checks.bench.agent_scenarios import agents, cache, decode, decoders, guest, subagents
from tests.checks.bench.bench import say
from tests.checks.bench.delay import parse_link
from tests.checks.bench.gpu_scenarios import SAMPLING, load, lone, plan, prompt, users
from tests.checks.bench.gpu_servers import Column, Server, Setup
from tests.checks.bench.llama import RPC_SERVERS, find_program
from tests.checks.bench.race import check_scenarios, has_failures, print_table, race
from tests.checks.gpu.device import NO_DRAFTS, open_gpu
from tests.checks.gpu.models import write_model
from tests.checks.households.stand_in import write_stand_in
from tests.support.errors import BenchError

SCENARIOS = {"load": load, "plan": plan, "lone": lone, "prompt": prompt, "users": users}
AGENT_SCENARIOS = {
    scenario.__name__: scenario for scenario in (guest, agents, subagents, decoders, decode, cache)
}
"""Each gets a new server, as leftovers in its caches would change the result."""
SIMULATED_SCENARIOS = {"decode", "cache"}
AGENTS_CONTEXT = 147_456
DRAFT_CHANCE = 0.83
"""For a model of the catalog. Of three draft tokens, 70 % are then accepted."""
DEFAULT_SCENARIOS = "load plan lone prompt:30 prompt:4000 prompt:30000 users:16 users:64"
RANDOM_MODELS = {
    "8b": ("dense-8b", LLAMA_CPP),
    "35b": ("hybrid-35b", LLAMA_CPP),
    "8b-safetensors": ("dense-8b", "sglang"),
}
PEERS = {LLAMA_CPP: {"pxd": "llama-server", "pxd2": "rpc"}, "sglang": {"pxd": "sglang"}}
"""For each kind of executor, the peer of each way to run pxd."""


def gpu(
    scenarios: Annotated[
        list[str] | None,
        typer.Argument(
            help="load, plan, lone[:SAMPLING], prompt[:TOKENS], users[:COUNT[:SAMPLING]], where "
            f"SAMPLING is one of {', '.join(SAMPLING)}. Default: {DEFAULT_SCENARIOS}. "
            "For agents: guest[:TOKENS], agents[:COUNT[:TOKENS[:KEYS]]], "
            "subagents[:COUNT[:PREFIX]], decoders[:COUNT[:TOKENS]], and with --card also "
            "decode[:TOKENS[:OUTPUT]] and cache[:CHATS[:TOKENS]]."
        ),
    ] = None,
    model: Annotated[
        list[str] | None,
        typer.Option(
            help="A GGUF file, a directory of safetensors, or one of the random models "
            f"{', '.join(RANDOM_MODELS)}. Repeatable. Default: all of those. With --card also "
            "a model of the catalog, with its drafter."
        ),
    ] = None,
    servers: Annotated[
        str,
        typer.Option(
            help="The columns: pxd, pxd2 (two stages), llama-server, rpc and sglang. pxd@DIR and "
            "pxd2@DIR run another checkout, and pxd-no-PATH runs with `--disable PATH`. "
            "Default: all that read the model."
        ),
    ] = "",
    rounds: Annotated[int, typer.Option(min=1, help="Fresh starts of each server.")] = 1,
    card: Annotated[str, typer.Option(help="Use simulated cards, such as rtx-5090.")] = "",
    link: Annotated[
        str, typer.Option(help="Between two stages: gigabit, wifi or RTT_MS:MBIT. Needs root.")
    ] = "",
    kv_bits: Annotated[int, typer.Option(help="16 or 8. Default: each server's own.")] = 0,
    llama: Annotated[str, typer.Option(help="Further options of llama-server.")] = "",
    programs: Annotated[
        Path | None, typer.Option(metavar="DIR", help="llama.cpp's programs, if not on the PATH.")
    ] = None,
) -> None:
    """One agent and a crowd on an NVIDIA GPU, beside llama-server, its RPC and SGLang's server.

    llama.cpp's programs must be built from the source of pxd's llama.cpp, with -DGGML_RPC=ON. The
    random models take up to 25 GB of /var/tmp, one at a time.
    """
    scenarios = scenarios or DEFAULT_SCENARIOS.split()
    _check_arguments(scenarios, model or (), servers, is_simulated=bool(card))
    try:
        delay = parse_link(link) if link else None
    except ValueError as error:
        raise typer.BadParameter(f"no such link: {error}") from error
    if link and (reason := netns.why_not()):
        sys.exit(reason)
    has_failed = False
    with TemporaryDirectory(prefix="pxd-bench-", dir="/var/tmp") as root:
        device = open_gpu(card, Path(root), computes=False)
        for index, name in enumerate(model or RANDOM_MODELS):
            shape, kind = RANDOM_MODELS.get(
                name, ("", "sglang" if Path(name).is_dir() else LLAMA_CPP)
            )
            if not is_installed(kind) or (card and kind != LLAMA_CPP):
                print(f"{name}: skipped, as {kind} does not run here")
                continue
            known = ["pxd", "pxd2", *PEERS[kind].values()]
            names = [one for one in servers.split(",") if Column.parse(one).kind in known] or known
            if kind == LLAMA_CPP:
                _find_programs(programs, names)
            directory = Path(root, str(index))
            directory.mkdir()
            path = Path(name).resolve()
            is_stand_in = not (shape or path.exists())
            try:
                if shape:
                    say(f"==> writing {name} with random weights")
                    path = write_model(shape, kind, directory, has_weights=not card)
                elif is_stand_in:
                    path = write_stand_in(name, directory / "model" / "priced.gguf")
            except (BenchError, OSError, ValueError) as error:
                sys.exit(str(error))
            if card:
                device.draft_chance = DRAFT_CHANCE if is_stand_in else NO_DRAFTS
            title = f"{name}{' with random weights' * bool(shape)} on {device.title}"
            setup = Setup(device, path, directory, programs, kv_bits, llama, delay)
            has_failed |= _compare(setup, kind, title, names, scenarios, rounds)
            shutil.rmtree(directory)
    raise typer.Exit(has_failed)


def _check_arguments(
    scenarios: Sequence[str], models: Sequence[str], servers: str, *, is_simulated: bool
) -> None:
    """Refuse a mistake before minutes have been spent."""
    check_scenarios(scenarios, SCENARIOS | AGENT_SCENARIOS)
    if not is_simulated and SIMULATED_SCENARIOS & {text.partition(":")[0] for text in scenarios}:
        raise typer.BadParameter("no such scenario without --card: decode, cache")
    words = {word for text in scenarios for word in text.split(":")[1:] if not word.isdigit()}
    unknown = words - SAMPLING.keys()
    others = (name for name in models if name not in RANDOM_MODELS and not Path(name).exists())
    unknown |= {name for name in others if not (is_simulated and find_catalog_entry(name))}
    known = {name for peers in PEERS.values() for pair in peers.items() for name in pair}
    for name in filter(None, servers.split(",")):
        kind, disabled, checkout = Column.parse(name)
        is_valid = name in known or (
            kind in PEERS[LLAMA_CPP]
            and bool(disabled or checkout)
            and disabled in ("", *FAST_PATHS)
            and (not checkout or Path(checkout, "pxd/__main__.py").exists())
        )
        if not is_valid:
            unknown.add(name)
    if unknown:
        raise typer.BadParameter(f"no such sampling, model or server: {', '.join(sorted(unknown))}")


def _find_programs(directory: Path | None, names: Sequence[str]) -> None:
    if "rpc" in names:
        find_program(directory, RPC_SERVERS)
    if "rpc" in names or "llama-server" in names:
        find_program(directory, ["llama-server"])


def _count_users(scenario: str) -> int:
    name, *arguments = scenario.split(":")
    return int(next(iter(arguments), 16)) if name == "users" else 0


def _compare(
    setup: Setup, kind: str, title: str, names: Sequence[str], scenarios: Sequence[str], rounds: int
) -> bool:
    """Print a model's table, and return whether a server has failed."""

    def serve(name: str, group: Sequence[str]) -> AbstractContextManager[Server]:
        context = f"-c {AGENTS_CONTEXT} " if group[0] in for_agents else ""
        tuned = setup._replace(llama_options=context + setup.llama_options)
        return gpu_servers.serve(tuned, name, max(map(_count_users, group)))

    # Each server is tuned once for an agent, and once for the largest crowd.
    crowds = [text for text in scenarios if _count_users(text)]
    for_agents = [text for text in scenarios if text.partition(":")[0] in AGENT_SCENARIOS]
    plain = [text for text in scenarios if text not in crowds + for_agents]
    groups = [group for group in (plain, crowds, *([text] for text in for_agents)) if group]
    columns = race(names, serve, groups, SCENARIOS | AGENT_SCENARIOS, rounds)
    print(f"\n{title}\n{describe_versions(kind)}")
    others = [(usual, name) for name in names if (usual := Column.parse(name).kind) != name]
    print_table(columns, [*PEERS[kind].items(), *others])
    return has_failures(columns)
