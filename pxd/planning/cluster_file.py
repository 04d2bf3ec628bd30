"""Parses a cluster file, which describes real or hypothetical machines and their links.

`{"nodes": [...], "rtt_ms": {"a": {"b": 1.0}}, "bandwidth_gbps": {"a": {"b": 1.25}},
"water_fill_only": ["a", "b"]}`. The specifications of a node are those of one of its GPUs; every
gbps is GB/s (1e9 bytes). A node gives its specifications, or names a machine of the catalog, or
both, or lists several graphics cards. `ram_gib` is the RAM of a PC; a node with nothing else is a
PC without a GPU.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from pxd.planning.links import Link
from pxd.planning.machines import CPU, MachineSpec, find_machine
from pxd.planning.model import DeviceOffer

MAX_BYTES = 1 << 20
MAX_NODES = 2000
# A file says 0 where two nodes are one machine, but for a link 0 means not measured.
_MIN_RTT_MS = 1e-6
_MAX_VALUE = 1e6
_MAX_REASON = 200

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
_Positive = Annotated[float, msgspec.Meta(gt=0, le=1e6)]
_Table = dict[str, dict[str, float]]


class NodeSpec(NamedTuple):
    gpus: tuple[MachineSpec, ...]
    ram_gib: float


class ClusterSpec(msgspec.Struct, frozen=True):
    """The content of the file. `machines` tells people what each node is.

    `order` is empty, or the nodes that must form one pipeline. `all_mlx` is whether every node is
    of the device "mlx". Each offer adds up all memory of a node's GPUs, for `CLASSIC_RATIOS`.
    """

    offers: tuple[DeviceOffer, ...]
    links: tuple[Link, ...]
    machines: Mapping[str, str]
    order: tuple[str, ...]
    all_mlx: bool
    nodes: Mapping[str, NodeSpec]


class _Node(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: _Name
    machine: _Name | Annotated[list[_Name], msgspec.Meta(min_length=1, max_length=64)] | None = None
    device: _Name | None = None
    num_gpus: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_NODES)] | None = None
    tflops_fp16: _Positive | None = None
    memory_gib: _Positive | None = None
    ram_gib: _Positive | None = None
    memory_gb: _Positive | None = None
    memory_bandwidth_gbps: _Positive | None = None

    @property
    def ids(self) -> list[str]:
        if self.count is None:
            return [self.id]
        return [f"{self.id}-{number}" for number in range(1, self.count + 1)]


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: Annotated[list[_Node], msgspec.Meta(min_length=1, max_length=MAX_NODES)]
    rtt_ms: _Table = {}
    bandwidth_gbps: _Table = {}
    water_fill_only: list[_Name] | None = None


def parse_cluster(raw: bytes) -> ClusterSpec:
    """Parse a cluster file. Raises ValueError with one line that says what is wrong, and where."""
    if len(raw) > MAX_BYTES:
        raise ValueError(f"it is larger than {MAX_BYTES >> 20} MiB")
    file = decode_json(raw, _File)
    if sum(node.count or 1 for node in file.nodes) > MAX_NODES:
        raise ValueError(f"nodes: there are more than {MAX_NODES}")
    offers: dict[str, DeviceOffer] = {}
    machines: dict[str, str] = {}
    nodes: dict[str, NodeSpec] = {}
    devices = set()
    for index, node in enumerate(file.nodes):
        where = f"nodes[{index}] ({node.id!r})"
        gpus = _resolve_gpus(node, where)
        machine = _add_up(gpus)
        devices.add(machine.device)
        for name in node.ids:
            if name in offers:
                raise ValueError(f"{where}: there is another machine {name!r}")
            offers[name] = machine.offer(name, node.num_gpus)
            nodes[name] = NodeSpec(gpus * node.num_gpus, node.ram_gib or 0.0)
            prefix = f"{node.num_gpus}x " if node.num_gpus > 1 else ""
            machines[name] = prefix + machine.name
    return ClusterSpec(
        offers=tuple(offers.values()),
        links=tuple(_parse_links(file, offers)),
        machines=machines,
        order=_parse_order(file.water_fill_only, offers),
        all_mlx=devices == {"mlx"},
        nodes=nodes,
    )


def _resolve_gpus(node: _Node, where: str) -> tuple[MachineSpec, ...]:
    """Return the cards that a node lists, or else one of its `num_gpus` equal devices."""
    if not isinstance(node.machine, list):
        return (_resolve_machine(node, node.machine, where),)
    if node.num_gpus > 1:
        raise ValueError(f"{where}: list each card in machine, and leave out num_gpus")
    gpus = tuple(_resolve_machine(node, name, where) for name in node.machine)
    for gpu in gpus:
        if len(gpus) > 1 and not gpu.is_card:
            raise ValueError(
                f"{where}: {gpu.name} is no graphics card; make it a machine of its own"
            )
    return gpus


def _add_up(gpus: Sequence[MachineSpec]) -> MachineSpec:
    return msgspec.structs.replace(
        gpus[0],
        name=" + ".join(gpu.name for gpu in gpus),
        tflops=sum(gpu.tflops for gpu in gpus),
        memory_gib=sum(gpu.memory_gib for gpu in gpus),
        bandwidth=sum(gpu.bandwidth for gpu in gpus),
    )


def _resolve_machine(node: _Node, catalog_name: str | None, where: str) -> MachineSpec:
    """One GPU of the node: the catalog's values with the file's own on top."""
    if not node.id.isprintable():
        raise ValueError(f"{where}: an id must be printable")
    if node.memory_gib and node.memory_gb and node.memory_gib != node.memory_gb:
        raise ValueError(f"{where}: memory_gib and memory_gb differ")
    # Without a catalog entry, all values are missing (0) unless the file gives them.
    defaults = MachineSpec("", "", 0.0, 0.0, 0.0, "")
    if catalog_name is not None:
        try:
            defaults = find_machine(catalog_name)
        except ValueError as error:
            raise ValueError(f"{where}: {error}") from error
    elif node.device == "cpu" or (node.ram_gib and not (node.memory_gib or node.memory_gb)):
        defaults = CPU
    if defaults == CPU and node.ram_gib:
        defaults = msgspec.structs.replace(CPU, memory_gib=node.ram_gib)
    values = {
        "tflops_fp16": node.tflops_fp16 or defaults.tflops,
        "memory_gib": node.memory_gib or node.memory_gb or defaults.memory_gib,
        "memory_bandwidth_gbps": node.memory_bandwidth_gbps or defaults.bandwidth,
    }
    missing = [name for name, value in values.items() if not value]
    if missing:
        raise ValueError(f"{where}: {missing[0]} is missing, and so is a machine to take it from")
    tflops, memory, bandwidth = values.values()
    device = node.device or defaults.device
    name = f"{defaults.name}, changed" if defaults.name else f"{device} {memory:g} GiB".strip()
    if (tflops, memory, bandwidth) == (defaults.tflops, defaults.memory_gib, defaults.bandwidth):
        name = defaults.name
    return MachineSpec(
        name, device, tflops, memory, bandwidth, defaults.source, defaults.integrated
    )


def _parse_links(file: _File, nodes: Mapping[str, DeviceOffer]) -> Iterator[Link]:
    for a, b, ms in _iter_table("rtt_ms", file.rtt_ms, nodes):
        if not 0 <= ms <= _MAX_VALUE:
            raise ValueError(f"rtt_ms[{a!r}][{b!r}]: {ms:g} ms is not a valid round-trip time")
        yield Link(a, b, rtt=max(ms, _MIN_RTT_MS) / 1e3)
    for a, b, value in _iter_table("bandwidth_gbps", file.bandwidth_gbps, nodes):
        if not 0 < value <= _MAX_VALUE:
            raise ValueError(
                f"bandwidth_gbps[{a!r}][{b!r}]: {value:g} GB/s is not a valid bandwidth"
            )
        yield Link(a, b, bandwidth=value)


def _iter_table(
    name: str, table: _Table, nodes: Mapping[str, DeviceOffer]
) -> Iterator[tuple[str, str, float]]:
    """Yield (from node, to node, value) for each entry of the file's table `name`."""
    for a, row in table.items():
        _check_known(name, [a, *row], nodes)
        yield from ((a, b, value) for b, value in row.items() if a != b)


def _parse_order(order: Sequence[str] | None, nodes: Mapping[str, DeviceOffer]) -> tuple[str, ...]:
    if order is None:
        return ()
    _check_known("water_fill_only", order, nodes)
    if not order or len(set(order)) != len(order):
        raise ValueError("water_fill_only: it must name one or more machines, each of them once")
    return tuple(order)


def _check_known(where: str, names: Iterable[str], nodes: Mapping[str, DeviceOffer]) -> None:
    for name in names:
        if name not in nodes:
            raise ValueError(f"{where}: there is no machine {name!r} in the file")


def decode_json[T](raw: bytes, kind: type[T]) -> T:
    """Strict JSON as `kind`. Raises ValueError, in one line that says where it went wrong."""
    try:
        return msgspec.json.decode(raw, type=kind)
    except msgspec.ValidationError as error:
        raise ValueError(format_validation_error(error)) from error
    except msgspec.DecodeError as error:
        raise ValueError(f"it is not JSON: {_add_line_and_column(str(error), raw)}") from error
    except (UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"it is not JSON: {error}") from error


# msgspec's phrases, and what users read instead.
_PLAIN_WORDING = {
    " | null": "",
    "`float`": "a number",
    "`int`": "a whole number",
    "`str`": "a string",
    "`str | array`": "a string or a list",
    "`array`": "a list",
    "`object`": "an object",
    "Object contains unknown": "there is no such",
    "Object missing required field": "it lacks the field",
}


def format_validation_error(error: msgspec.ValidationError) -> str:
    """Reword a validation error for users. Field names are untrusted, so they are sanitized."""
    message, _, where = str(error).partition(" - at `$")
    for word, plain in _PLAIN_WORDING.items():
        message = message.replace(word, plain)
    message = "".join(c if c.isprintable() else "\ufffd" for c in message[:_MAX_REASON])
    message = message[0].lower() + message[1:]
    path = where.strip("`.")
    return f"{path}: {message}" if path else message


def _add_line_and_column(message: str, raw: bytes) -> str:
    """Replace the byte offset in a decoder's error message with a line and column."""
    match = re.search(r"^(?:JSON is malformed: )?(.*) \(byte (\d+)\)$", message)
    if match is None:
        return message[0].lower() + message[1:]
    position = int(match[2])
    line = raw.count(b"\n", 0, position) + 1
    column = position - (raw.rfind(b"\n", 0, position) + 1) + 1
    shown = raw[position : position + 8].split(b"\n")[0].decode(errors="replace")
    return f"{match[1]} at line {line}, column {column}: {shown!r}"
