"""Checks which executor works on this machine, and why others do not.

An executor runs a model's layers with one library, such as MLX, PyTorch or llama.cpp; the user sees
it called an engine. A device lists llama.cpp first, and then its executors for safetensors in order
of preference, so the last one is the fallback.
"""

from collections.abc import Sequence

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP, Device, NodeRecord, device_labels
from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.executors.environments import is_installed, resolve_worker_python
from pxd.executors.executor_choice import find_missing_vision_package
from pxd.executors.protocol import ExecutorError
from pxd.executors.unusable_gpu import INSTALL_LLAMA_CPP_HINT, explain_unused_gpu
from pxd.machine.install_advice import how_to_add
from pxd.units import format_layer_range
from pxd.views.engine_failures import describe_failure
from pxd.views.formats import format_size
from pxd.views.speeds import format_device_speed

NO_ENGINE_NEEDED = findings.ok(
    "engine", "none is needed: with `--memory 0` this machine runs no models"
)
"""The finding for a node that only serves the API."""


def _explain_not_chosen(kind: str) -> str:
    if not is_installed(kind):
        return "not installed"
    return f"installed, but not chosen; `pxd start --executor {kind}` uses it, or says what fails"


def check_executors(device: Device | None, failure: str = "", gpu_maker: str = "") -> list[Finding]:
    """Report which executor works on this machine, and whether it uses the GPU.

    Args:
        device: The measured device, if there is one.
        failure: Why there is no device, why it is not a GPU, or why that GPU no longer works.
        gpu_maker: The maker of this machine's GPU; empty if no GPU is expected.
    """
    if device is None or not device.executors:
        text = f"no engine works on this machine: {failure or 'it has not been measured'}"
        remedy = "reinstall pxd with its dependencies; `python -c 'import mlx.core'` shows more"
        return [findings.problem("engine", text, remedy)]
    fallback = device.executors[-1]
    others = (kind for kind in EXECUTOR_KINDS if kind not in (*device.executors, LLAMA_CPP))
    details = tuple(f"{kind}: {_explain_not_chosen(kind)}" for kind in others)
    where = f"{device.kind}: {device.name}" if device.name else device.kind
    speed = format_device_speed(device.tflops, device.bandwidth)
    if device.kind == "cpu" and device.executors == (LLAMA_CPP, "mlx"):
        speed = "slowly, so prefer GGUF models"
    text = f"{fallback} works on {where} ({speed})"
    # On a GPU, `failure` says why it stopped working. On a CPU, it says why no GPU is used.
    if failure and device.kind != "cpu":
        text = f"{fallback} can no longer use {where}"
        return [findings.problem("engine", text, failure)]
    if failure:
        return [findings.warning("engine", f"{text}, not on a GPU", failure, details)]
    if device.kind == "cpu" and gpu_maker:
        reason, remedy = explain_unused_gpu(gpu_maker)
        text += f", not on the {gpu_maker} GPU: {reason}"
        return [findings.warning("engine", text, remedy, details)]
    preferred = [_check_preferred(kind) for kind in device.executors_for_format(gguf=False)[:-1]]
    return [findings.ok("engine", text, "", details), *preferred]


def _check_preferred(kind: str) -> Finding:
    try:
        resolve_worker_python(kind)
    except ExecutorError as error:
        return findings.warning("engine", f"{kind} is not used", str(error))
    return findings.ok("engine", f"{kind} is installed, and is tried first for each model")


def check_llama_cpp(devices: Sequence[Device], gpu_maker: str = "") -> list[Finding]:
    """Say which of a node's devices llama.cpp sees. `gpu_maker` is the maker of this machine's
    GPU."""
    names = {
        f"{label} {device.name}".strip(): device
        for label, device in zip(device_labels(devices), devices, strict=True)
    }
    seen = [name for name, device in names.items() if device.can_run_format(gguf=True)]
    remedy = INSTALL_LLAMA_CPP_HINT
    if any(device.other_gpus for device in devices) and is_installed(LLAMA_CPP):
        remedy = "GPUs that `tp` joins run no GGUF; to run it there, unset `tp` and restart pxd"
    if not seen:
        reason = (
            "sees none of this machine's devices" if is_installed(LLAMA_CPP) else "is not installed"
        )
        return [findings.warning("engine", f"llama.cpp {reason}, so GGUF cannot run", remedy)]
    text = f"llama.cpp runs GGUF models on {', '.join(seen)}"
    unseen = [name for name in names if name not in seen]
    if gpu_maker and all(device.kind == "cpu" for device in devices):
        unseen.append(f"the {gpu_maker} GPU")
    if unseen:
        return [findings.warning("engine", f"{text}, not on {', '.join(unseen)}", remedy)]
    return [findings.ok("engine", text)]


def check_images(device: Device | None) -> list[Finding]:
    """Say what to install if this node's executor takes no images."""
    remedy = f"{how_to_add('vlm')}, then run `pxd restart`"
    if device is None:
        return []
    results = []
    for kind in device.executors:
        if missing := find_missing_vision_package(kind):
            text = f"{kind} lacks {missing}, so models here cannot see images"
            results.append(findings.warning("engine", text, remedy))
    return results


def check_downgrades(record: NodeRecord) -> list[Finding]:
    """Name the models that this node's preferred executor should run, but does not."""
    remedy = "plans avoid that engine; `pxd logs` has details, and `pxd resume` tries it again"
    return [
        findings.warning("engine", describe_failure(downgrade.model, downgrade.failure), remedy)
        for downgrade in record.downgrades
    ]


def check_several_devices(record: NodeRecord) -> list[Finding]:
    """Name the devices of a node that has several, and the layers of each."""
    if len(record.devices) < 2:
        return []
    labels = device_labels(record.devices)
    texts = []
    lost = []
    for index, (label, device) in enumerate(zip(labels, record.devices, strict=True)):
        stages = (stage for stage in record.stages if stage.device == index)
        layers = ", ".join(
            f"{stage.model} {format_layer_range(stage.start, stage.end)}" for stage in stages
        )
        # A spare device is the last resort for every model format that it can run.
        is_spare = all(
            record.is_fallback_cpu(index, gguf)
            for gguf in (False, True)
            if device.can_run_format(gguf)
        )
        idle = "only for models that do not fit otherwise" if is_spare else "holds no layers"
        name = f"{label} {device.name}".strip()
        if device.lost:
            lost.append(findings.warning("device", f"{name}: is gone", "check its driver"))
            continue
        texts.append(f"{name}: offers {format_size(device.offer)}; {layers or idle}")
    return lost + [findings.ok("device", text) for text in texts]
