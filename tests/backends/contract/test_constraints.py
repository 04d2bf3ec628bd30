"""Answers of a model with random weights that must fit a schema."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.chat.conversation import Constraint
from pxd.chat.grammars import write_grammar
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.request_options import History, SamplingParams
from tests.backends.contract.json_schemas import Schema, schemas
from tests.backends.contract.loading import in_format_of
from tests.backends.pipeline import Pipeline
from tests.support.tiny_models import make_tiny_model

LAYERS = 6
PROMPT = list(range(30, 50))
MAX_TOKENS = 80

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3", dtype="float32")


@pytest.fixture(scope="module")
def model(kind: str, original: Path) -> Path:
    return in_format_of(kind, original)


@pytest.fixture(scope="module")
def vocabulary(original: Path) -> Vocabulary:
    return ChatTokenizer.load(original).vocabulary


@pytest.fixture(scope="module")
def pipelines(kind: str, model: Path) -> list[Pipeline]:
    """One, two and three stages, the last of them with executors of both kinds."""
    other = kind if kind == "llama.cpp" else "mlx"
    return [
        Pipeline.load(model, LAYERS, kinds=[kind]),
        Pipeline.load(model, LAYERS, (2,), kinds=[kind]),
        Pipeline.load(model, LAYERS, (2, 4), kinds=[other, kind, other]),
    ]


def go_on(
    pipeline: Pipeline, sampling: SamplingParams, ends: Sequence[int], answer: Sequence[int] = ()
) -> list[int]:
    """Open a request with part of its answer, and return the whole, with its end if it has one."""
    text = [*PROMPT, *answer]
    options = {"samplings": {1: sampling}, "histories": {1: History(output=tuple(answer))}}
    pipeline.prefill(1, text, **options)
    while len(text) < len(PROMPT) + MAX_TOKENS and text[-1] not in ends:
        [token] = pipeline.step([(1, len(text) - 1, text[-1:], 1)], **options)
        if isinstance(token, Exception):
            pipeline.release([1])
            raise token
        text.append(token)
    pipeline.release([1])
    return text[len(PROMPT) :]


def sampling_for(vocabulary: Vocabulary, schema: Schema, **options: Any) -> SamplingParams:
    constraint = Constraint("json_schema", json.dumps(schema))
    grammar = write_grammar(vocabulary, constraint, None, starts_in_reasoning=False)
    # White space is allowed, but makes answers long.
    spaces = [token for token, piece in enumerate(vocabulary.pieces) if piece and piece.isspace()]
    bias = tuple((token, -100.0) for token in spaces)
    return SamplingParams(grammar=grammar, logit_bias=bias, **options)


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 3, deadline=None)
@given(schema=schemas, temperature=st.sampled_from([0.0, 1.0]), seed=st.integers(0, 99))
def test_json_schema_output_is_valid_and_identical_across_splits(
    pipelines: list[Pipeline],
    vocabulary: Vocabulary,
    schema: Schema,
    temperature: float,
    seed: int,
) -> None:
    sampling = sampling_for(vocabulary, schema, temperature=temperature, seed=seed)
    whole, two, three = pipelines
    answer = go_on(whole, sampling, vocabulary.eos)
    if answer[-1] in vocabulary.eos:
        text = b"".join(map(vocabulary.piece, answer[:-1])).decode()
        jsonschema.validate(json.loads(text), schema)
    assert go_on(two, sampling, vocabulary.eos) == answer
    assert go_on(three, sampling, vocabulary.eos, answer[: len(answer) // 2]) == answer
