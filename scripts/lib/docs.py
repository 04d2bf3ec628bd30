"""Writes the generated parts of the guides, and `systemd/`. Tests check that they are current."""

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from typing import Any, NamedTuple

import typer
from msgspec.structs import replace

from pxd import docs
from pxd.admin.status.recommendations import recommend
from pxd.cli.commands.node.start_options import HIDDEN_OPTIONS
from pxd.cli.main import app
from pxd.cli.options import help_row
from pxd.cluster.membership.member_list import Member
from pxd.cluster.records import NodeRecord
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.model_options import KvBits
from pxd.models.catalog import CatalogEntry, Repository, find_catalog_entry
from pxd.models.file_choice import choose_files, plan_files
from pxd.planning.machines import CPU, find_machine
from pxd.planning.model import AGENT_CONTEXT
from pxd.views.formats import format_estimate
from scripts.lib.service_files import build_service_files
from scripts.lib.split_report import draw_chart, format_tables, read_runs

SPLIT_RUNS = docs.DIRECTORY.parents[1] / "tests/checks/bench/split_runs.jsonl"
CHART = docs.DIRECTORY.parents[1] / ".github/speed.svg"
COMMON_OPTIONS = {"node", "data_dir", "as_json", "help", "help_all"}
"""The reference explains these once."""


def node(machine: str, cards: int = 1) -> NodeRecord:
    return make_hypothetical_node("node", *[find_machine(machine)] * cards, ram_gib=64)


class Setup(NamedTuple):
    title: str
    machines: tuple[NodeRecord, ...]


SETUPS = (
    Setup("No GPU, 16 GB", (make_hypothetical_node("node", replace(CPU, memory_gib=16)),)),
    Setup("No GPU, 64 GB", (node("cpu"),)),
    Setup("Mac M4, 16 GB", (node("m4-16"),)),
    Setup("Mac M4 Pro, 24 GB", (node("m4-pro-24"),)),
    Setup("Mac M4 Pro, 48 GB", (node("m4-pro-48"),)),
    Setup("Mac M5 Pro, 48 GB", (node("m5-pro-48"),)),
    Setup("Mac M4 Max, 128 GB", (node("m4-max-128"),)),
    Setup("Mac M3 Ultra, 512 GB", (node("m3-ultra-512"),)),
    Setup("RTX 4060, 8 GB", (node("rtx-4060"),)),
    Setup("RTX 3060, 12 GB", (node("rtx-3060-12"),)),
    Setup("RTX 5070 Ti, 16 GB", (node("rtx-5070-ti"),)),
    Setup("RTX 4090, 24 GB", (node("rtx-4090"),)),
    Setup("RTX 5090, 32 GB", (node("rtx-5090"),)),
    Setup("Radeon RX 7900 XTX, 24 GB", (node("rx-7900-xtx"),)),
    Setup("DGX Spark, 128 GB", (node("dgx-spark"),)),
    Setup("Two RTX 3090 in one PC", (node("rtx-3090", 2),)),
    Setup("Two Macs: M4 16 GB + M4 24 GB", (node("m4-16"), node("m4-24"))),
    Setup("Two Macs: M4 Pro, 24 GB each", (node("m4-pro-24"),) * 2),
    Setup("Three Macs: M4, 16 GB each", (node("m4-16"),) * 3),
    Setup("Two Macs: M4 Max, 128 GB each", (node("m4-max-128"),) * 2),
    Setup("RTX 4090 + Mac M4 Pro 24 GB", (node("rtx-4090"), node("m4-pro-24"))),
    Setup("RTX 4090 + Mac M4 Max 64 GB", (node("rtx-4090"), node("m4-max-64"))),
)


class Files(NamedTuple):
    """One download of a model, under the name that `pxd pin` takes for it."""

    name: str
    entry: CatalogEntry
    repository: Repository
    kv_bits: KvBits


def list_files(models: Sequence[str], records: Sequence[NodeRecord]) -> Iterator[Files]:
    """Yield for each model the files that pxd chooses, and then its GGUF files, largest first."""
    for model in models:
        entry = find_catalog_entry(model)
        assert entry is not None
        choice = choose_files(entry, records)
        yield Files(model, entry, choice.repository, choice.kv_bits)
        for repository in entry.gguf:
            tag = repository.id.partition(":")[2].lower()
            # Only a pull of the plain short name chooses a KV cache of 8 bits.
            yield Files(f"{model}-{tag}", entry, repository, kv_bits=16)


def context_after_failover(files: Files, records: Sequence[NodeRecord]) -> int:
    """Return the context that is left after the worst loss of one machine.

    It is 0 if the rest cannot hold the model, or only with a slow stage on a CPU beside its GPUs.
    """
    choices = (
        plan_files(files.entry, files.repository, rest, files.kv_bits)
        for rest in combinations(records, len(records) - 1)
    )
    return min(
        choice.plan.context if choice.plan.pipelines and not choice.needs_cpu_stage else 0
        for choice in choices
    )


def describe_failover(models: Sequence[str], records: Sequence[NodeRecord]) -> str:
    """Say whether the first of `models` survives the loss of any one machine. If it does not, name
    the best files that do so with a coding agent's context."""
    if len(records) == 1:
        return "-"
    candidates = list_files(models, records)
    if context := context_after_failover(next(candidates), records):
        return f"Yes ({context >> 10}k)"
    for files in candidates:
        context = context_after_failover(files, records)
        if context >= AGENT_CONTEXT:
            return f"With `{files.name}` ({context >> 10}k)"
    return "No"


def hardware_row(setup: Setup) -> str:
    members = {
        str(index): Member(replace(record, id=str(index)), "alive", 0.0, 0)
        for index, record in enumerate(setup.machines)
    }
    records = [member.record for member in members.values()]
    models = [each for each in recommend(members) if not (each.encoder or each.missing)]
    first, *others = models
    cells = (
        setup.title,
        f"`{first.name}`",
        f"{first.size / 1e9:.0f} GB, {first.quantization}",
        f"{first.context >> 10}k" + (", 8-bit KV" if first.kv_bits == 8 else ""),
        f"{format_estimate(first.prompt_tokens_per_s)} / {format_estimate(first.tokens_per_s)}",
        describe_failover([each.name for each in models], records),
        ", ".join(f"`{each.name}` ({each.context >> 10}k)" for each in others[:2]),
    )
    return f"| {' | '.join(cells)} |"


def hardware_table() -> str:
    head = "| Machines | First choice | Download | Context | Tokens/s in / out |"
    head += " Failover | Also fits |"
    return "\n".join((head, "| --- " * 7 + "|", *map(hardware_row, SETUPS)))


def command_reference() -> str:
    root = typer.main.get_command(app)
    return "\n\n".join(_sections(root.context_class(root, info_name="pxd")))


def _sections(parent: Any) -> Iterator[str]:
    for name, command in parent.command.commands.items():
        context = command.context_class(command, parent, name)
        if command.hidden:
            continue
        if hasattr(command, "commands"):
            yield from _sections(context)
            continue
        summary, _, examples = command.help.partition("\n\n\b\nExamples:\n")
        path = f"{parent.command_path} {name}"
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        usage = " ".join((path, *map(_argument, arguments)))
        yield from (f"## {path}", summary)
        if arguments:
            yield f"Usage: `{usage}`"
        if examples:
            yield f"```sh\n{_commented(examples)}\n```"
        if path == "pxd service install":
            yield "It takes the [options of `pxd start`](#pxd-start), except `--data-dir` and `-d`."
            continue
        options = (each for each in command.params if each not in arguments)
        shown = (each for each in options if each.name not in COMMON_OPTIONS | HIDDEN_OPTIONS)
        records = [(_argument(each).strip("[]"), each.help) for each in arguments if each.help]
        records += filter(None, (help_row(each, context) for each in shown))
        if rows := [f"- `{flags}`: {' '.join(text.split())}" for flags, text in records]:
            yield "\n".join(rows)


def _argument(argument: Any) -> str:
    name = (argument.metavar or argument.name.upper()).strip("[]")
    return name if argument.required else f"[{name}]"


def _commented(examples: str) -> str:
    """Turn the two columns of `build_help` into commands with comments."""
    rows = [re.split(r"\s{2,}", each.strip()) for each in re.split(r"\n(?=  \S)", examples)]
    width = min(35, max(len(command) for command, *_ in rows))
    return "\n".join(
        f"{command:{width}}  # {' '.join(what)}" if what else command for command, *what in rows
    )


PARTS: dict[str, Callable[[], str]] = {
    "benchmarks": lambda: format_tables(read_runs(SPLIT_RUNS)),
    "commands": command_reference,
    "hardware": hardware_table,
}
GENERATED = re.compile(r"(?<=<!-- scripts/docs writes this -->\n).*?(?=<!-- end -->)", re.DOTALL)


def rewritten(topic: str) -> str:
    text = (docs.DIRECTORY / f"{topic}.md").read_text()
    return GENERATED.sub(lambda _: f"\n{PARTS[topic]()}\n\n", text)


if __name__ == "__main__":
    for each in PARTS:
        (docs.DIRECTORY / f"{each}.md").write_text(rewritten(each))
    CHART.write_text(draw_chart(read_runs(SPLIT_RUNS)))
    for path, content in build_service_files().items():
        path.write_text(content)
