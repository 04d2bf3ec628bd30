"""Writes the generated parts of the guides. `tests/test_docs.py` checks that they are current."""

import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import typer
from msgspec.structs import replace

from pxd import docs
from pxd.cli.main import app
from pxd.cli.options import help_row
from pxd.cluster.member_list import Member
from pxd.cluster.records import Device, NodeRecord, PeerLink
from pxd.planning.machines import find_machine
from pxd.serving.status.recommendations import recommend
from pxd.views.status_types import Recommendation

GIB, MIB = 1 << 30, 1 << 20
MEASURED = 0.9
"""The share of a data sheet's figures that a node is assumed to measure."""
COMMON_OPTIONS = {"node", "data_dir", "as_json", "help", "help_all"}
"""The reference explains these once."""

Machine = tuple[Device, ...]
CPU = Device(
    kind="cpu",
    memory=64 * GIB,
    offer=48 * GIB,
    tflops=0.8,
    bandwidth=55.0,
    executors=("llama.cpp", "torch"),
    overhead=400 * MIB,
    gguf_overhead=72 * MIB,
)


def _gpu(name: str, kind: str, executors: tuple[str, ...]) -> Device:
    spec = find_machine(name)
    memory = int(spec.memory_gib * GIB)
    return Device(
        kind=kind,
        gpu=0,
        memory=memory,
        offer=memory - 900 * MIB,
        tflops=MEASURED * spec.tflops,
        bandwidth=MEASURED * spec.bandwidth,
        executors=executors,
        overhead=450 * MIB,
        gguf_overhead=400 * MIB,
    )


def mac(name: str) -> Machine:
    gpu = _gpu(name, "metal", ("llama.cpp", "mlx"))
    # macOS lets the GPU use about this much.
    offer = int(0.74 * gpu.memory)
    return (replace(gpu, offer=offer, overhead=300 * MIB, gguf_overhead=150 * MIB),)


def nvidia(name: str, cards: int = 1) -> Machine:
    gpu = _gpu(name, "cuda", ("llama.cpp", "sglang", "torch"))
    return (*(replace(gpu, gpu=index) for index in range(cards)), CPU)


def amd(name: str) -> Machine:
    return _gpu(name, "vulkan", ("llama.cpp",)), CPU


def spark() -> Machine:
    gpu, _ = nvidia("dgx-spark")
    return (replace(gpu, offer=90 * GIB, integrated=True, overhead=1500 * MIB),)


class Setup(NamedTuple):
    title: str
    machines: tuple[Machine, ...]


SETUPS = (
    Setup("No GPU, 16 GB", ((replace(CPU, memory=16 * GIB, offer=12 * GIB),),)),
    Setup("No GPU, 64 GB", ((CPU,),)),
    Setup("Mac M4, 16 GB", (mac("m4-16"),)),
    Setup("Mac M4 Pro, 24 GB", (mac("m4-pro-24"),)),
    Setup("Mac M4 Pro, 48 GB", (mac("m4-pro-48"),)),
    Setup("Mac M4 Max, 128 GB", (mac("m4-max-128"),)),
    Setup("Mac M3 Ultra, 512 GB", (mac("m3-ultra-512"),)),
    Setup("RTX 4060, 8 GB", (nvidia("rtx-4060"),)),
    Setup("RTX 3060, 12 GB", (nvidia("rtx-3060-12"),)),
    Setup("RTX 5070 Ti, 16 GB", (nvidia("rtx-5070-ti"),)),
    Setup("RTX 4090, 24 GB", (nvidia("rtx-4090"),)),
    Setup("RTX 5090, 32 GB", (nvidia("rtx-5090"),)),
    Setup("Radeon RX 7900 XTX, 24 GB", (amd("rx-7900-xtx"),)),
    Setup("DGX Spark, 128 GB", (spark(),)),
    Setup("Two RTX 3090 in one PC", (nvidia("rtx-3090", 2),)),
    Setup("Two Macs: M4 16 GB + M4 24 GB", (mac("m4-16"), mac("m4-24"))),
    Setup("Two Macs: M4 Pro, 24 GB each", (mac("m4-pro-24"),) * 2),
    Setup("Three Macs: M4, 16 GB each", (mac("m4-16"),) * 3),
    Setup("Two Macs: M4 Max, 128 GB each", (mac("m4-max-128"),) * 2),
    Setup("RTX 4090 + Mac M4 Pro 24 GB", (nvidia("rtx-4090"), mac("m4-pro-24"))),
    Setup("RTX 4090 + Mac M4 Max 64 GB", (nvidia("rtx-4090"), mac("m4-max-64"))),
)


def hardware_row(setup: Setup) -> str:
    names = [f"node{index}" for index in range(len(setup.machines))]
    members = {}
    for name, devices in zip(names, setup.machines, strict=True):
        ethernet = tuple(PeerLink(peer, 0.0005, 0.11) for peer in names if peer != name)
        record = NodeRecord(id=name, name=name, devices=devices, links=ethernet)
        members[name] = Member(record, "alive", 0.0, 0)
    first, *others = (each for each in recommend(members) if not (each.encoder or each.missing))
    cells = (
        setup.title,
        f"`{first.name}`",
        f"{first.size / 1e9:.0f} GB, {_format(first)}",
        f"{first.context >> 10}k",
        ", ".join(f"`{each.name}` ({each.context >> 10}k)" for each in others[:2]),
    )
    return f"| {' | '.join(cells)} |"


def _format(model: Recommendation) -> str:
    _, is_gguf, quantization = model.repository.partition(":")
    if is_gguf:
        return f"GGUF {quantization.removeprefix('UD-').partition('_')[0]}"
    return "MLX" if model.repository.startswith("mlx-community/") else "safetensors"


def hardware_table() -> str:
    head = "| Machines | First choice | Download | Context | Also fits |\n" + "| --- " * 5 + "|"
    return "\n".join((head, *map(hardware_row, SETUPS)))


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
        options = (each for each in command.params if each not in arguments)
        shown = (each for each in options if each.name not in COMMON_OPTIONS)
        records = [(_argument(each).strip("[]"), each.help) for each in arguments if each.help]
        records += filter(None, (help_row(each, context) for each in shown))
        if rows := [f"- `{flags}`: {' '.join(text.split())}" for flags, text in records]:
            yield "\n".join(rows)


def _argument(argument: Any) -> str:
    name = (argument.metavar or argument.name.upper()).strip("[]")
    return name if argument.required else f"[{name}]"


def _commented(examples: str) -> str:
    """Turn the two columns of `with_examples` into commands with comments."""
    rows = [re.split(r"\s{2,}", each.strip()) for each in re.split(r"\n(?=  \S)", examples)]
    width = min(35, max(len(command) for command, *_ in rows))
    return "\n".join(
        f"{command:{width}}  # {' '.join(what)}" if what else command for command, *what in rows
    )


PARTS: dict[str, Callable[[], str]] = {"commands": command_reference, "hardware": hardware_table}
GENERATED = re.compile(r"(?<=<!-- scripts/docs writes this -->\n).*?(?=<!-- end -->)", re.DOTALL)


def rewritten(topic: str) -> str:
    text = (docs.DIRECTORY / f"{topic}.md").read_text()
    return GENERATED.sub(lambda _: f"\n{PARTS[topic]()}\n\n", text)


if __name__ == "__main__":
    for each in PARTS:
        (docs.DIRECTORY / f"{each}.md").write_text(rewritten(each))
