"""Writes the doctor's stored log probabilities anew: `python -m tests.doctor.known_logprobs`."""

import json
import tempfile
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from pxd.doctor.full.models import DEPTHS, KNOWN_LOGPROBS, KNOWN_PROMPT, write_tiny_model


def in_float32(name: str, depth: int) -> list[float]:
    with tempfile.TemporaryDirectory() as root, torch.inference_mode():
        path = write_tiny_model(name, depth, "torch", Path(root)).path
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        logprobs = model(torch.tensor([KNOWN_PROMPT])).logits[0].log_softmax(-1)
    return [round(float(logprobs[n, token]), 3) for n, token in enumerate(KNOWN_PROMPT[1:])]


if __name__ == "__main__":
    lines = (
        f'"{name} {depth}": {json.dumps(in_float32(name, depth))}'
        for name, depths in DEPTHS.items()
        for depth in depths
    )
    KNOWN_LOGPROBS.write_text("{\n" + ",\n".join(lines) + "\n}\n")
