"""Two hundred schemas against a model without any idea: what it ends always fits.

`tests/backends/contract/test_constraints.py` compares real pipelines.
"""

import json

import jsonschema
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.chat.conversation import Constraint
from pxd.chat.grammars import write_grammar
from pxd.request_options import History, SamplingParams
from pxd.scheduler.sampling import GrammarFailed, SamplingState, sample
from pxd.wire import NewRequest
from pxd.worker.sampling.structured_output import GrammarMask
from tests.backends.contract.json_schemas import Schema, schemas
from tests.serving.requests.http_harness import SIZE, demo, demo_masks

MOST = 200


def go_on(grammar: bytes, seed: int, answer: tuple[int, ...] = ()) -> tuple[int, ...]:
    """Open a request with part of its answer, and return the whole, with its end if it has one."""
    new_request = NewRequest(
        1, SamplingParams(grammar=grammar, seed=seed), history=History(output=answer)
    )
    state = SamplingState(
        new_request.sampling, SIZE, None, GrammarMask(new_request, demo_masks(), SIZE)
    )
    while len(answer) < MOST and not set(answer[-1:]) & set(demo().vocabulary.eos):
        logits = np.random.default_rng(len(answer)).normal(size=SIZE)
        answer += (sample(logits, state, len(answer)),)
    return answer


@given(schema=schemas, seed=st.integers(0, 99))
def test_finished_output_fits_the_schema_and_resumes_identically(schema: Schema, seed: int) -> None:
    vocabulary = demo().vocabulary
    constraint = Constraint("json_schema", json.dumps(schema))
    grammar = write_grammar(vocabulary, constraint, None, starts_in_reasoning=False)
    answer = go_on(grammar, seed)
    if answer[-1] in vocabulary.eos:
        text = b"".join(map(vocabulary.piece, answer[:-1])).decode()
        jsonschema.validate(json.loads(text), schema)
    assert go_on(grammar, seed, answer[: len(answer) // 2]) == answer


def test_too_complex_grammar_fails_without_affecting_other_grammars() -> None:
    """llguidance's own limits let this one take longer with every token."""
    vocabulary = demo().vocabulary
    ambiguous, plain = (
        write_grammar(vocabulary, constraint, None, starts_in_reasoning=False)
        for constraint in (
            Constraint("lark", 'start: s "!"\ns: s s | s s s | /[a-z]/'),
            Constraint("regex", "[a-z]{9}"),
        )
    )
    before = go_on(plain, 0)
    mask = GrammarMask(NewRequest(1, SamplingParams(grammar=ambiguous)), demo_masks(), SIZE)

    def write_letters() -> None:
        while True:
            mask.allowed()
            mask.add(vocabulary.pieces.index(b"a"))

    with pytest.raises(GrammarFailed, match="too complex"):
        write_letters()
    assert go_on(plain, 0) == before
