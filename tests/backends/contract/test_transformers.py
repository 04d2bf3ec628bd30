"""A model that transformers has saved answers as it does there, whatever runs it.

`pxd doctor --full` does the same with real models and real daemons.
"""

from functools import partial
from pathlib import Path

import numpy as np
import pytest

from pxd.request_options import Embed, Pooling, SamplingParams, Score
from tests.backends.contract.loading import in_format_of
from tests.backends.pipeline import Pipeline
from tests.simulated_card.card import COMPUTING_ENGINE
from tests.support.tiny_models import VOCABULARY, save_tokenizer

torch = pytest.importorskip("torch")

from transformers import LlamaConfig, LlamaForCausalLM  # noqa: E402

pytestmark = pytest.mark.slow

LAYERS = 6
PROMPT = [(37 * place) % 251 for place in range(300)]
TOKENS = 12


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[int]]:
    """The directory, and the greedy answer of transformers itself."""
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=64,
        intermediate_size=96,
        num_hidden_layers=LAYERS,
        num_attention_heads=4,
        num_key_value_heads=2,
        rope_parameters={"rope_type": "default", "rope_theta": 300.0},
        # Larger than the usual start values: answers must depend on every layer.
        initializer_range=0.3,
        bos_token_id=None,
        eos_token_id=None,
    )
    torch.manual_seed(0)
    model = LlamaForCausalLM(config).eval()
    path = tmp_path_factory.mktemp("models") / "llama"
    model.save_pretrained(path)
    save_tokenizer(path)
    whole = model.generate(torch.tensor([PROMPT]), max_new_tokens=TOKENS, do_sample=False)
    return path, whole[0, len(PROMPT) :].tolist()


def run_plain_llama_cpp(directory: Path) -> list[torch.Tensor]:
    """Return the logits and final hidden states of `PROMPT`."""
    from tests.backends.llama_cpp.plain import PlainLlama

    plain = PlainLlama(next(directory.glob("*.gguf")))
    chunks = [plain.decode_all(PROMPT[start : start + 100]) for start in range(0, len(PROMPT), 100)]
    return [torch.tensor(np.concatenate(parts)).float() for parts in zip(*chunks, strict=True)]


@pytest.fixture(autouse=True)
def _kv_in_float32(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """llama.cpp rounds KV to 16 bits, which this model amplifies."""
    if kind == "llama.cpp":
        from pxd.backends.llama_cpp.library import llama

        params = llama.llama_context_default_params()
        params.type_k = params.type_v = llama.GGML_TYPE_F32
        params.flash_attn_type = llama.LLAMA_FLASH_ATTN_TYPE_DISABLED
        copy = partial(type(params).from_buffer_copy, params)
        monkeypatch.setattr(llama, "llama_context_default_params", copy)


@pytest.mark.parametrize("cuts", [(), (2, 4)], ids=["one stage", "three stages"])
def test_greedy_outputs_are_those_of_transformers(
    kind: str, saved: tuple[Path, list[int]], cuts: tuple[int, ...]
) -> None:
    path, wanted = saved
    assert len(set(wanted)) > TOKENS // 2
    pipeline = Pipeline.load(in_format_of(kind, path), LAYERS, cuts, kinds=[kind])
    assert pipeline.generate(PROMPT, TOKENS, chunk=128) == wanted


def test_logprobs_are_those_of_transformers_at_any_chunk_boundary(
    kind: str, saved: tuple[Path, list[int]]
) -> None:
    if kind == "llama.cpp" and COMPUTING_ENGINE != "cpu":
        pytest.skip("on Vulkan, llama.cpp alone misses transformers' log probabilities")
    path, prompt = saved[0], PROMPT[:20]
    with torch.inference_mode():
        logits = LlamaForCausalLM.from_pretrained(path)(torch.tensor([prompt])).logits
    wanted = torch.log_softmax(logits[0, -1], dim=-1)
    pipeline = Pipeline.load(in_format_of(kind, path), LAYERS, (2, 4), kinds=[kind])
    for first in (0, 1, 7, 19):
        scored = {first: SamplingParams(temperature=0, logprobs=5)}
        if first:
            pipeline.step([(first, 0, prompt[:first], False)], scored)
        [sampled] = pipeline.step([(first, first, prompt[first:], True)], scored)
        for token, logprob in sampled.logprobs.top:
            assert logprob == pytest.approx(float(wanted[token]), abs=1e-3)


@pytest.mark.parametrize("cuts", [(), (2, 4)], ids=["one stage", "three stages"])
def test_prompts_are_scored_and_embedded_as_by_transformers(
    kind: str, saved: tuple[Path, list[int]], cuts: tuple[int, ...]
) -> None:
    path, _ = saved
    with torch.inference_mode():
        output = LlamaForCausalLM.from_pretrained(path)(
            torch.tensor([PROMPT]), output_hidden_states=True
        )
    logits = output.logits[0]
    hidden = output.hidden_states[-1][0]
    if kind == "llama.cpp" and COMPUTING_ENGINE != "cpu":
        # On Vulkan, llama.cpp alone misses transformers' log probabilities by 0.16.
        logits, hidden = run_plain_llama_cpp(in_format_of(kind, path))
    wanted = torch.log_softmax(logits, dim=-1)[range(len(PROMPT) - 1), PROMPT[1:]]
    weights = torch.arange(1.0, len(PROMPT) + 1)
    vectors: dict[Pooling, torch.Tensor] = {
        "mean": hidden.mean(0),
        "weightedmean": weights @ hidden / weights.sum(),
        "lasttoken": hidden[-1],
    }
    pipeline = Pipeline.load(in_format_of(kind, path), LAYERS, cuts, kinds=[kind])
    begins = range(0, len(PROMPT), 100)
    scored = {1: SamplingParams(temperature=0, logprobs=1)}
    tasks = {1: Score(tuple(PROMPT[1:]))}
    sampled = [
        each
        for begin in begins
        for each in pipeline.step(
            [(1, begin, PROMPT[begin : begin + 100], 100)], scored, tasks=tasks
        )
    ]
    assert [each.token for each in sampled[:-1]] == PROMPT[1:]
    found = [each.logprobs.token for each in sampled[:-1]]
    assert found == pytest.approx(wanted.tolist(), abs=0.02)
    for number, (pooling, vector) in enumerate(vectors.items(), 2):
        pooled = {number: Embed(pooling)}
        for begin in begins:
            chunk = PROMPT[begin : begin + 100]
            last = begin == begins[-1]
            result = pipeline.step([(number, begin, chunk, last)], tasks=pooled)
        [data] = result
        assert np.frombuffer(data, "<f4") == pytest.approx(vector.numpy(), abs=5e-3)
