"""Compares SGLang's architectures with transformers, and writes the executor's ARCHITECTURES.md.

    scripts/check architectures sglang [MODEL_TYPE...]

With names, only their rows are made anew. The check fails if an architecture that is listed in
`pxd/models/families/table.py` differs from transformers, or does not load.
"""

import ast
import json
import re
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from transformers.models.auto import modeling_auto

from pxd.backends import sglang as executor_package
from pxd.backends.sglang.architectures import ARCHITECTURES, USE_GGUF
from pxd.backends.sglang.describe import describe_supported_model
from pxd.backends.sglang.required_release import VERSION
from pxd.executors.protocol import ExecutorError
from pxd.models.families.record import SglangModel
from pxd.models.families.table import family_of
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.loading.model_files import open_files
from tests.backends.families import LAYERS, Family, Reference
from tests.backends.family_matrix import TOLERANCE, cases
from tests.backends.scheduled import ScheduledPipeline
from tests.sglang.family_cases import loaded, make_reference
from tests.sglang.tiny_architectures import THRESHOLD, get_tiny_models, has_window

TABLE = Path(executor_package.__file__).with_name("ARCHITECTURES.md")
CUT = LAYERS // 2
PROMPT_TOKENS = 4 * BLOCK_TOKENS - 2
MAX_REASON_CHARACTERS = 120

HEADER = f"""\
# Which architectures run on SGLang {VERSION}

pxd runs a model on SGLang only if the `model_type` in its config.json is listed in
[`table.py`](../../models/families/table.py). **For any other model, use its GGUF files**, which
[llama.cpp runs](../llama_cpp/ARCHITECTURES.md). Its safetensors would run on PyTorch, slowly.
[DECISIONS.md](../../DECISIONS.md#sglang-runs-only-architectures-that-pxd-can-check) says why.

Kimi K2 runs as `deepseek_v3`, Mistral Small 3 as `mistral`, and Qwen3.6 and Qwen3.8-27B as
`qwen3_5_text` or `qwen3_5_moe_text`. pxd can still refuse a model of a listed type, and then names
the reason: its quantization, its images, LongRoPE or dynamic RoPE, or a sliding window that SGLang
would ignore. So Phi-4 runs, but not Phi-3.5 or Phi-4-mini. Gemma 4 31B and 26B run, but not E2B or
E4B, whose layers share KV.

`scripts/check architectures sglang` writes this page. It runs tiny random models in two stages, on
a CPU with stand-ins for the GPU's kernels. Their log probabilities must be within {TOLERANCE} of
transformers' for a prompt of {PROMPT_TOKENS} tokens, after a cache hit, and in a batch. Sliding
windows and scaling thresholds are at {THRESHOLD} tokens. The second stage reads config.json as
transformers 5 saves it, and the first also finds the older names of its settings there.

To add an architecture:

1. Give it a `SglangModel` in `table.py`. If SGLang cannot split it, pxd then tries to
   [add stages](added_stages.py).
2. Give its tiny model the RoPE and window settings of the real ones, in
   `tests/sglang/tiny_architectures.py`.
3. Run `scripts/check architectures sglang MODEL_TYPE`.

| SGLang's class | `model_type` | runs | why not |
| --- | --- | --- | --- |
"""


class Architecture(NamedTuple):
    """One of SGLang's model classes."""

    name: str
    module: str  # in `sglang.srt.models`
    model_type: str  # of the language model; empty if transformers has no class of this name
    has_stages: bool

    @property
    def is_listed(self) -> bool:
        return any(listed.name == self.name for listed in ARCHITECTURES.values())


def find_architectures() -> list[Architecture]:
    """Return SGLang's classes that generate text, by name.

    This only parses SGLang's source. Importing it would replace some of transformers' classes for
    configurations, and transformers would no longer be an independent reference.
    """
    modules: dict[str, str] = {}
    classes: dict[str, ast.ClassDef] = {}
    for file in sorted(Path(find_spec("sglang").origin).parent.glob("srt/models/*.py")):
        for node in ast.parse(file.read_text()).body:
            if isinstance(node, ast.ClassDef):
                classes[node.name] = node
            elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "EntryClass":
                modules |= dict.fromkeys(re.findall(r"\w+", ast.unparse(node.value)), file.stem)

    def has_stages(name: str) -> bool:
        """Whether the class's `forward`, which it may inherit, takes a previous stage's output."""
        for member in classes[name].body:
            if isinstance(member, ast.FunctionDef) and member.name == "forward":
                return "pp_proxy_tensors" in ast.unparse(member.args)
        bases = [ast.unparse(base).rpartition(".")[2] for base in classes[name].bases]
        return any(has_stages(base) for base in bases if base in classes and base != name)

    model_types = {
        name: family_of(model_type).text_type or model_type
        for mapping in (
            modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
            modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
        )
        for model_type, name in mapping.items()
    } | {listed.name: model_type for model_type, listed in ARCHITECTURES.items()}
    return [
        Architecture(name, module, model_types.get(name, ""), name in classes and has_stages(name))
        for name, module in sorted(modules.items())
        if name.endswith(("ForCausalLM", "LMHeadModel", "ChatGLMModel"))
        # SGLang has some language models only as a part of their multimodal class.
        or family_of(model_types.get(name)).not_on_sglang
    ]


def _add_to_list(model_type: str, entry: SglangModel) -> None:
    """Make a worker accept an architecture that pxd may not list."""
    ARCHITECTURES.setdefault(model_type, entry)


def _copy_with_newer_config(reference: Reference, target: Path) -> Path:
    """Copy a model, with only the settings that transformers 5 saves in config.json."""
    shutil.copytree(reference.path, target)
    (target / "config.json").write_text(json.dumps(reference.saved_config))
    return target


def _check_cache_sizes(path: Path, pipeline: ScheduledPipeline) -> None:
    """Check that each stage's KV takes the memory that plans give it. Raises `AssertionError`."""
    description = describe_supported_model(path, open_files(path))
    for info, layers in zip(pipeline.infos, (slice(CUT), slice(CUT, None)), strict=True):
        planned = BLOCK_TOKENS * sum(description.kv_bytes_per_token[layers])
        taken = info.capabilities.slot_bytes
        assert taken == planned, f"a block of KV takes {taken} bytes instead of {planned}"


def compare(architecture: Architecture, family: Family) -> str:
    """Run a tiny model in two stages. Return what is wrong; empty if it matches transformers."""
    entry = SglangModel(architecture.module, architecture.name, has_window(family))
    prepare = [partial(_add_to_list, architecture.model_type, entry)]
    with tempfile.TemporaryDirectory(prefix="pxd-architectures-") as directory:
        reference = make_reference(family, Path(directory, "model"))
        newer = _copy_with_newer_config(reference, Path(directory, "newer"))
        stages = loaded(reference.path, [CUT], ["sglang"], prepare=prepare, last_path=newer)
        try:
            with stages as pipeline:
                _check_cache_sizes(reference.path, pipeline)
                # The first cases are a prompt alone, a cache hit, and a batch.
                errors = dict(islice(cases(reference, pipeline, PROMPT_TOKENS), 3))
        except (ExecutorError, EOFError, AssertionError) as error:
            message = " ".join(str(error).replace(directory, "").split()) or repr(error)
            cause = message.removesuffix(f"; {USE_GGUF}")
            return f"its tiny model fails: {textwrap.shorten(cause, MAX_REASON_CHARACTERS)}"
    worst = float(np.max([*errors.values()]))
    print(f"{architecture.model_type} differs by {worst:.0e}", flush=True)
    return "" if worst < TOLERANCE else f"it loads, but differs from transformers by {worst:.1g}"


def find_fault(architecture: Architecture) -> str:
    """Return why pxd must not run an architecture; empty if it matches transformers."""
    if not architecture.is_listed:
        if reason := family_of(architecture.model_type).not_on_sglang:
            return reason
        if not architecture.model_type:
            return "transformers has no class of this name to compare it with"
        if not architecture.has_stages:
            return "SGLang cannot split it into stages"
    families = get_tiny_models(architecture.model_type)
    if not families:
        return "pxd's tests have no tiny model of it"
    listed = ARCHITECTURES.get(architecture.model_type)
    if listed and listed.has_windows and not any(map(has_window, families)):
        return "its tiny model has no sliding window"
    return next(filter(None, (compare(architecture, family) for family in families)), "")


def format_row(architecture: Architecture, fault: str) -> str:
    if not architecture.is_listed and not fault:
        fault = "it passes this check, but is not listed yet"
    runs = "no" if fault else "**yes**"
    cells = architecture.name, architecture.model_type, runs, fault.replace("|", r"\|")
    return f"| {' | '.join(cells)} |"


def read_rows() -> dict[str, str]:
    """Return the table's present rows, by the name of the class."""
    return {row[1]: row[0] for row in re.finditer(r"^\| (\w+) \|.*", TABLE.read_text(), re.M)}


def write_table(rows: Mapping[str, str]) -> None:
    names = sorted(rows, key=lambda name: ("**yes**" not in rows[name], name.lower()))
    TABLE.write_text(HEADER + "".join(f"{rows[name]}\n" for name in names))


def main(model_types: Sequence[str]) -> int:
    architectures = find_architectures()
    known = {architecture.model_type for architecture in architectures}
    if unknown := {*model_types, *ARCHITECTURES} - known:
        print(f"SGLang has no class for {', '.join(sorted(unknown))}", file=sys.stderr)
        return 2
    rows = read_rows() if model_types else {}
    failures = []
    for architecture in architectures:
        if model_types and architecture.model_type not in model_types:
            continue
        fault = find_fault(architecture)
        rows[architecture.name] = format_row(architecture, fault)
        print(rows[architecture.name], flush=True)
        if fault and architecture.is_listed:
            failures.append(architecture.model_type)
    if failures:
        print(f"no table: {', '.join(failures)} failed, though pxd lists them", file=sys.stderr)
        return 1
    write_table(rows)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
