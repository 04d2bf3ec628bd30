"""Writes tiny models with draft files, and asks `llama-server` for their drafts.

`python -m tests.backends.llama_cpp.tiny_drafters LLAMA_SERVER` rewrites `SERVER_DRAFTS`.
"""

import json
import re
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import httpx
import numpy as np

from pxd.models.formats.gguf import read_header
from tests.backends.llama_cpp import tiny
from tests.backends.llama_cpp.tiny import FAMILIES, VOCAB_SIZE, WIDTH, Shapes
from tests.support.processes import Program, is_healthy

LAYERS = 12
TARGETS = {
    "mtp": "qwen4exp",
    "dflash": "gemma4-experts",
    "dflash2": "qwen35moe",
    "dspark": "deepseek4",
    "built-in": "glm-5.3-flash",
}
"""The family of the model for each kind of drafter."""
PROMPT = np.random.default_rng(0).integers(0, 256, 236).tolist()
NUM_DRAFTS = 12
SERVER_DRAFTS = Path(__file__).with_name("server_drafts.json")
PORT = 18741


def write_with_drafter(kind: str, directory: Path, **settings: Any) -> Path:
    """Write a model, and beside it a draft file with these further settings. Return the model."""
    # With all keys and experts in use, rounding cannot change which ones a token gets.
    dense = {"attention.indexer.top_k": 1024, "expert_used_count": tiny.EXPERTS}
    model = tiny.tiny_gguf(TARGETS[kind], LAYERS, directory, {} if kind == "dspark" else dense)
    if kind == "built-in":
        return model
    architecture = "qwen4exp" if kind == "mtp" else "dflash"
    defaults, shapes = _mtp_head(dense) if kind == "mtp" else _block_drafter(kind)
    encoded = read_header(model).metadata.encoded
    metadata: dict[str, Any] = {key: encoded[key] for key in encoded if "tokenizer" in key}
    metadata |= {"general.architecture": architecture, "tokenizer.ggml.mask_token_id": 300}
    for name, value in (tiny.SETTINGS | defaults | settings).items():
        metadata[f"{architecture}.{name}"] = value
    tiny.write_gguf(directory / f"{kind.rstrip('2')}-model.gguf", metadata, shapes)
    return model


def _in_blocks(block: Shapes, *indices: int) -> Shapes:
    return {f"blk.{index}.{name}": shape for index in indices for name, shape in block.items()}


def _fourth_layer(family: str) -> Shapes:
    layer = FAMILIES[family].layer
    return layer(3) if callable(layer) else layer


def _mtp_head(dense: dict[str, int]) -> tuple[dict[str, Any], Shapes]:
    settings = {key: value for key, value in tiny.FLASH_NEXT.items() if "ple." not in key}
    settings |= dense | {"block_count": LAYERS + 1, "nextn_predict_layers": 1}
    settings["attention.compress_ratios"] = [0, 0, 0, 4] * (LAYERS // 4) + [4]
    block = _fourth_layer("qwen4exp") | tiny.MTP | tiny.FLASH_NEXT_MTP
    return settings, tiny.UNTIED | {"token_embd": (WIDTH, VOCAB_SIZE)} | _in_blocks(block, LAYERS)


def _block_drafter(kind: str) -> tuple[dict[str, Any], Shapes]:
    settings: dict[str, Any] = {"block_count": 2, "block_size": 8, "target_layers": [8, 10, 11]}
    shapes: Shapes = {"fc": (3 * WIDTH, WIDTH)}
    shapes |= dict.fromkeys(("enc.output_norm", "output_norm"), (WIDTH,))
    block = dict(tiny.QWEN3)
    if kind == "dflash":
        settings["attention.sliding_window"] = tiny.SHORT_WINDOW
        settings["attention.sliding_window_pattern"] = [True, False]
    elif kind == "dflash2":
        settings |= tiny.MROPE | {"conv_kernel_size": 2, "conv_group_size": 16}
        settings |= {"selector_rank": 32, "selector_top_k": 4}
        shapes |= dict.fromkeys(("selector_predecessor", "selector_successor"), (32, VOCAB_SIZE))
        shapes["selector_hidden"] = (WIDTH, 32)
        for part in ("attn", "ffn"):
            block |= {f"{part}_conv_base": (WIDTH, 2, 2), f"{part}_conv_proj": (WIDTH, 16)}
    else:
        settings |= tiny.DEEPSEEK4 | {"attention.compress_ratios": [0, 0]}
        settings["target_layers"] = [10, 11, LAYERS]  # The last one is the final layer's output.
        shapes |= tiny.HYPER_OUTPUT | dict.fromkeys(("markov_w1", "markov_w2"), (32, VOCAB_SIZE))
        layer = _fourth_layer("deepseek4")
        block = {name: shape for name, shape in layer.items() if "compressor" not in name}
    return settings, shapes | _in_blocks(block, 0, 1)


def ask_llama_server(server: str, kind: str, directory: Path) -> list[list[int]]:
    """Return the first greedy drafts after `PROMPT`, from the server's log."""
    command = [server, "-m", str(write_with_drafter(kind, directory)), "--port", str(PORT)]
    command += ["--spec-draft-n-max", "3", "--spec-draft-p-min", "0", "-v", "-t", "1", "-np", "1"]
    files = list(directory.glob("*-model.gguf"))
    command += ["-md", str(files[0])] if files else ["--spec-type", "draft-mtp"]
    log = directory / "log"
    program = Program("llama-server", command, log, environment={"LLAMA_BATCH_DEBUG": "2"})
    url = f"http://127.0.0.1:{PORT}"
    try:
        program.wait_for(partial(is_healthy, url), "starting")
        body = {"prompt": PROMPT, "n_predict": 40, "temperature": 0, "ignore_eos": True}
        httpx.post(f"{url}/completion", json=body, timeout=60)
    finally:
        program.stop()
    return _parse_verified_drafts(log.read_text(errors="replace"))[:NUM_DRAFTS]


def _parse_verified_drafts(log: str) -> list[list[int]]:
    """A batch that verifies drafts has four outputs and no mask. It may be logged repeatedly."""
    drafts = {}
    for batch in log.split("equal_seqs")[1:]:
        rows = re.findall(r"id = +(\d+) .*?pos = +(\d+),.*?output = (\d)", batch, re.DOTALL)
        tokens = [int(token) for token, _, is_output in rows if is_output == "1"]
        if len(tokens) == 4 and tokens[1:] != [300] * 3:
            drafts[rows[0][1]] = tokens[1:]
    return list(drafts.values())


if __name__ == "__main__":
    with TemporaryDirectory() as root:
        found = {kind: ask_llama_server(sys.argv[1], kind, Path(root, kind)) for kind in TARGETS}
    SERVER_DRAFTS.write_text(json.dumps(found) + "\n")
