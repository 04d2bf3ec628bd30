"""Finds out which executors run each repository of pxd/models/catalog.json, and writes it there.

PyTorch must describe the real configuration and find a cut in it. It and MLX must load a small
model of that configuration, with random weights under the repository's kind of tensor names.
Of the makers' quantisations, only MXFP4 is loaded; tests/worker/loading/test_formats.py has the
others.
SGLang need not be installed: it only has to accept the configuration, and tests/sglang loads them.

With --hub, it first fetches each repository's configuration and the headers of its tensors, and
stores the cost that these and an executor's dry run give, and the sizes of the GGUF files.

To add a model, add its name, strengths and repositories' ids, and run this with --hub.
"""

import argparse
import json
import shutil
import subprocess
import sys
from copy import deepcopy
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
from huggingface_hub import get_safetensors_metadata, hf_hub_download
from safetensors.numpy import load_file, save_file

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.model_options import DEFAULT_VARIANT
from pxd.models import catalog
from pxd.models.describe import describe_files
from pxd.models.shards import INDEX_NAME
from pxd.planning.cost.config import cost_from_config, with_windows_as_state
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.cost.tensors import StoredTensor, refine_with_tensors
from pxd.store.importers.file_names import all_part_paths
from pxd.store.importers.hub_gguf import GgufRepository
from pxd.store.importers.hub_repository import Repository
from pxd.store.transfer import hub_client
from pxd.worker.backend import Backend
from pxd.worker.loading.model_files import open_files

Config = dict[str, Any]

PATH = Path(catalog.__file__).with_suffix(".json")
EXECUTORS = ("mlx", "sglang", "torch")
QUANTIZATION = ("quantization", "quantization_config")
UNUSED = ("audio_config", "auto_map", "transformers_version", "_name_or_path")
VISION = (
    "deepstack_visual_indexes", "depth", "hidden_size", "image_size", "intermediate_size",
    "num_hidden_layers", "patch_size", "pooling_kernel_size", "spatial_merge_size",
    "temporal_patch_size",
)  # fmt: skip
"""What plans need of a vision encoder's settings."""
LINE_WIDTH = 240
CACHES = "caches.json"
"""What a dry run found of KV and state."""
MAX_RULES = 16
LAYERS = 6
SMALL = {
    "hidden_size": 128, "intermediate_size": 128, "moe_intermediate_size": 64, "q_lora_rank": 64,
    "shared_expert_intermediate_size": 64, "moe_shared_expert_intermediate_size": 64,
    "num_experts": 16, "num_local_experts": 16, "n_routed_experts": 16, "vocab_size": 1024,
    "num_hidden_layers": LAYERS, "pad_token_id": 1, "bos_token_id": 1, "eos_token_id": 1,
}  # fmt: skip


def split_config(config: Config) -> tuple[Config, Config]:
    """Split a config.json into the language model's settings and its quantisation. Long lists of
    rules for single tensors are left out: they change a model's size little."""
    found = {name: value for name, value in config.items() if name not in UNUSED + QUANTIZATION}
    quantization: Config = {}
    if "vision_config" in config:
        found["vision_config"] = {k: v for k, v in config["vision_config"].items() if k in VISION}
    if "text_config" in config:
        found["text_config"], quantization = split_config(config["text_config"])
    for name in QUANTIZATION:
        if config.get(name):
            quantization[name] = {
                key: value
                for key, value in config[name].items()
                if "." not in key and not (isinstance(value, list) and len(value) > MAX_RULES)
            }
    return found, quantization


def _small(config: Config) -> Config:
    found = config | {name: size for name, size in SMALL.items() if config.get(name)}
    for name, value in config.items():
        if isinstance(value, list | str) and len(value) == config.get("num_hidden_layers"):
            found[name] = value[:LAYERS]
    by_heads = config.get("model_type") == "llama" or not config.keys() & {
        "head_dim",
        "kv_lora_rank",
    }
    if "num_attention_heads" in config and by_heads:
        found["hidden_size"] = 8 * config["num_attention_heads"]
    if "text_config" in config:
        found["text_config"] = _small(config["text_config"])
        found["vocab_size"] = SMALL["vocab_size"]  # or mlx-lm's Gemma 4 takes its own default
    return found


def _write_as_mlx(config: Config, directory: Path) -> None:
    import mlx.core as mx
    import mlx.nn as nn
    from mlx.utils import tree_flatten
    from mlx_lm.utils import _get_classes

    model_class, arguments = _get_classes(config)
    model = model_class(arguments.from_dict(deepcopy(config)))
    model.set_dtype(mx.bfloat16)
    nn.quantize(model, **config["quantization"])
    weights = dict(tree_flatten(model.parameters()))
    mx.save_safetensors(str(directory / "model.safetensors"), weights, {"format": "mlx"})
    (directory / "config.json").write_text(json.dumps(config))


def _write_as_makers(config: Config, dtype: str, directory: Path) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

    sees, dtypes = "text_config" in config, {"dtype": dtype, "torch_dtype": dtype}
    config = config | dtypes
    if sees:
        config["text_config"] = config["text_config"] | dtypes
        config["vision_config"] = {"depth": 1, "num_hidden_layers": 1}
    kind: Any = AutoModelForImageTextToText if sees else AutoModelForCausalLM
    model = kind.from_config(AutoConfig.for_model(**deepcopy(config)), dtype=dtype)
    model.save_pretrained(directory)
    if config["model_type"] == "kimi_k25":
        # transformers also applies a renaming of the vision tower to the language model.
        weights = load_file(file := directory / "model.safetensors")
        names = {
            name: name.replace("model.model.blocks.", "model.model.layers.") for name in weights
        }
        save_file({names[name]: tensor for name, tensor in weights.items()}, file)
    (directory / "config.json").write_text(json.dumps(config))


def _pack_experts(quantization: Config, directory: Path) -> None:
    """gpt-oss's experts in MXFP4 have other names and shapes than plain ones."""
    file, config = directory / "model.safetensors", directory / "config.json"
    weights, random = load_file(file), np.random.default_rng(0)
    for name in [name for name in weights if ".experts." in name and name.endswith("_proj")]:
        experts, columns, rows = weights.pop(name).shape
        shape = experts, rows, columns // 32
        weights[f"{name}_blocks"] = random.integers(256, size=(*shape, 16), dtype=np.uint8)
        weights[f"{name}_scales"] = np.full(shape, 120, np.uint8)
    save_file(weights, file)
    config.write_text(json.dumps(json.loads(config.read_text()) | quantization))


def _write_without_weights(config: Config, directory: Path) -> None:
    """Write a model's configuration and index."""
    text = config.get("text_config", config)
    names = [f"model.layers.{layer}.weight" for layer in range(text["num_hidden_layers"])]
    names += [] if text.get("tie_word_embeddings") else ["lm_head.weight"]
    files = dict.fromkeys(names, "model.safetensors")
    index = {"metadata": {"total_size": 1 << 40}, "weight_map": files}
    directory.mkdir(parents=True)
    (directory / INDEX_NAME).write_text(json.dumps(index))
    (directory / "config.json").write_text(json.dumps(config))


def _write(config: Config, quantization: Config, directory: Path) -> None:
    _write_without_weights(config | quantization, directory / "real")
    small = directory / "small"
    small.mkdir()
    if "quantization" in quantization:
        _write_as_mlx(_small(config) | quantization, small)
    else:
        # On a CPU, MLX runs experts only if they are quantised or in float32.
        _write_as_makers(_small(config), "float32" if quantization else "bfloat16", small)
    if quantization.get("quantization_config", {}).get("quant_method") == "mxfp4":
        _pack_experts(quantization, small)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copyfile(PATH.with_name("demo") / name, small / name)


def _describe_for_sglang(path: Path) -> None:
    from pxd.backends.sglang.architectures import read_config
    from pxd.backends.sglang.describe import describe_supported_model

    checkpoint = open_files(path, DEFAULT_VARIANT)
    read_config(path, checkpoint, DEFAULT_VARIANT)
    describe_supported_model(path, checkpoint)


def _refusal(kind: str, directory: Path) -> str:
    backend = Backend(kind)
    spec = LoadSpec(path=str(directory / "small"), start=0, end=LAYERS, kv_bytes=1 << 30)
    try:
        if kind == "sglang":
            _describe_for_sglang(directory / "real")
            return ""
        # MLX compares the tensors with its model, and the real configuration comes without any.
        description = backend.describe(directory / ("small" if kind == "mlx" else "real"))
        if description.unsupported:
            return description.unsupported
        if kind != "mlx":
            caches = description.kv_bytes_per_token, description.state_bytes
            (directory / CACHES).write_text(json.dumps(caches))
        backend.engine().load(spec, lambda _: None)
    except ExecutorError as error:
        return str(error)
    return ""


@patch("pxd.worker.loading.model_files.describe_files", partial(describe_files, allow_partial=True))
def _try_all(kind: str, root: Path) -> None:
    """Leave a file called `kind` with each model that this executor runs."""
    for directory in sorted(root.glob("*/*")):
        refusal = _refusal(kind, directory)
        print(f"{directory.relative_to(root)} on {kind}: {refusal[:200] or 'runs'}", flush=True)
        if not refusal:
            (directory / kind).touch()


def _describe_encoder(entry: Config) -> None:
    """Count its parameters. The suite compares each executor's encoders with transformers."""
    import torch
    from transformers import AutoConfig, AutoModel

    with torch.device("meta"):
        model = AutoModel.from_config(AutoConfig.for_model(**entry["config"]))
    entry["parameters"] = model.num_parameters()
    family = entry["config"]["model_type"]
    for repository in entry["repositories"]:
        repository["executors"] = [
            kind for kind in EXECUTORS if family in EXECUTOR_KINDS[kind].encoders
        ]


def _fetch(entry: Config) -> None:
    for repository in entry["repositories"]:
        if repository.get("is_cost_only"):
            continue
        file = Path(hf_hub_download(repository["id"], "config.json"))
        entry["config"], repository["quantization"] = split_config(json.loads(file.read_text()))
        repository.pop("checked", None)
    for gguf in entry.get("gguf", ()):
        name, _, tag = gguf["id"].partition(":")
        files = Repository(name)
        parts = all_part_paths(Path(GgufRepository(files).find_model(tag)))
        gguf["size"] = sum(files.look_up(str(part)).size for part in parts)
        gguf.pop("checked", None)


def _stored_cost(repository: str, directory: Path) -> Config:
    config = json.loads(Path(hf_hub_download(repository, "config.json")).read_text())
    tensors = {
        name: StoredTensor(
            each.dtype, tuple(each.shape), each.data_offsets[1] - each.data_offsets[0]
        )
        for file in get_safetensors_metadata(repository).files_metadata.values()
        for name, each in file.tensors.items()
    }
    cost = with_windows_as_state(refine_with_tensors(cost_from_config(config), config, tensors))
    if (directory / CACHES).exists():
        kv, state = map(tuple, json.loads((directory / CACHES).read_text()))
        cost = msgspec.structs.replace(cost, kv_bytes_per_token=kv, state_bytes=state)
    stored: Config = msgspec.to_builtins(catalog.StoredCost.compress(cost))
    return stored


def format_json(value: Any, indent: str = "") -> str:
    """Lay out JSON for diffs: what does not fit a line is nested, and short items share lines."""
    text = json.dumps(value)
    if len(text) <= LINE_WIDTH or not isinstance(value, dict | list):
        return text
    inner = indent + " "
    if isinstance(value, dict):
        items = [f"{json.dumps(key)}: {format_json(item, inner)}" for key, item in value.items()]
    else:
        items = [format_json(item, inner) for item in value]
    lines = items[:1]
    for item in items[1:]:
        if len(lines[-1]) + len(item) <= LINE_WIDTH:
            lines[-1] += f", {item}"
        else:
            lines.append(item)
    return text[0] + f",\n{inner}".join(lines) + text[-1]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.lib.catalog", description=__doc__)
    parser.add_argument("names", nargs="*", help="only these models")
    parser.add_argument("--hub", action="store_true", help="fetch the configurations first")
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.worker:
        _try_all(given.worker[0], Path(given.worker[1]))
        return
    hub_client.install()
    entries = json.loads(PATH.read_text())
    chosen = [entry for entry in entries if entry["name"] in given.names or not given.names]
    with TemporaryDirectory() as root:
        for entry in chosen:
            if given.hub:
                _fetch(entry)
            if encoder_task(entry["config"]):
                _describe_encoder(entry)
        # A cost that only stands for GGUF files is written by hand, from llama.cpp's simulation.
        chosen = [entry for entry in chosen if not entry["repositories"][0].get("is_cost_only")]
        chosen = [entry for entry in chosen if not encoder_task(entry["config"])]
        for entry in chosen:
            for repository in entry["repositories"]:
                _write(entry["config"], repository["quantization"], Path(root, repository["id"]))
        # Executors change their libraries, so each has a process of its own.
        for kind in EXECUTORS if chosen else ():
            command = [sys.executable, "-m", "scripts.lib.catalog", "--worker", kind, root]
            subprocess.run(command, check=True)
        for repository in (each for entry in chosen for each in entry["repositories"]):
            directory = Path(root, repository["id"])
            repository["executors"] = [kind for kind in EXECUTORS if (directory / kind).exists()]
            if given.hub:
                repository["cost"] = _stored_cost(repository["id"], directory)
    PATH.write_text(format_json(entries) + "\n")


if __name__ == "__main__":
    main()
