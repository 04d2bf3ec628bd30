"""A trained model, split between a daemon on MLX and one on SGLang, against transformers."""

from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.backends.family_matrix import TOLERANCE
from tests.e2e.daemons import Daemon, serving_on

REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTIONS = ("Why is the sky blue?", "Write a Python function that reverses a string.")
OUTPUT_TOKENS = 32


def generate_reference(path: Path, question: str) -> tuple[list[str], list[float]]:
    """Return the tokens of transformers' greedy response, and their log probabilities."""
    model = AutoModelForCausalLM.from_pretrained(path)
    tokenizer = AutoTokenizer.from_pretrained(path)
    prompt = tokenizer.apply_chat_template(
        [{"role": "user", "content": question}], add_generation_prompt=True, return_tensors="pt"
    )
    output = model.generate(
        **prompt,
        do_sample=False,
        max_new_tokens=OUTPUT_TOKENS,
        output_logits=True,
        return_dict_in_generate=True,
    )
    logprobs, token_ids = torch.cat(output.logits).log_softmax(-1).max(-1)
    return [tokenizer.decode([token_id]) for token_id in token_ids], logprobs.tolist()


def test_mlx_and_sglang_together_give_the_tokens_of_transformers(tmp_path: Path) -> None:
    # In bfloat16, the engines' rounding would decide between tokens that are nearly tied.
    model = AutoModelForCausalLM.from_pretrained(REPOSITORY, dtype=torch.float32)
    path = tmp_path / "smollm2"
    model.save_pretrained(path)
    AutoTokenizer.from_pretrained(REPOSITORY).save_pretrained(path)
    half = "--max-layers", str(model.config.num_hidden_layers // 2), "--memory", "4"
    sglang = "--executor", "sglang", "--devices", "cpu"
    with ExitStack() as stack:
        pc = Daemon(tmp_path, "pc", *half, *sglang, "--model", str(path))
        stack.callback(pc.end)
        mac = Daemon(tmp_path, "mac", *half, join=pc.ticket())
        stack.callback(mac.end)
        pc.wait_status(serving_on(2), "both serve")
        pc.pxd("set", path.name, "--parallel", "8").check_returncode()
        for daemon, question in zip((mac, pc), QUESTIONS, strict=True):
            tokens, logprobs = generate_reference(path, question)
            daemon.wait_status(serving_on(2), "both serve")
            response = daemon.chat(question, max_tokens=OUTPUT_TOKENS, logprobs=True)
            sampled = response.raise_for_status().json()["choices"][0]["logprobs"]["content"]
            assert [entry["token"] for entry in sampled] == tokens
            assert [entry["logprob"] for entry in sampled] == pytest.approx(logprobs, abs=TOLERANCE)
        stages = [stage for node in pc.status()["nodes"] for stage in node["stages"]]
        assert sorted(stage["executor"] for stage in stages) == ["mlx", "sglang"]
