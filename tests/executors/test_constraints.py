"""Two hundred schemas against a model without any idea: what it ends always fits.

`tests/executors/contract/test_constraints.py` compares real pipelines.
"""

import json
from concurrent.futures import Future
from typing import Any

import jsonschema
import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from pxd.engine.sampling import Sampler
from pxd.executors.constraints import GrammarMask, table_of
from pxd.models.conversation import Constraint
from pxd.models.grammars import write_grammar
from pxd.wire import History, Opening, Sampling
from tests.executors.contract.test_constraints import Schema, schemas
from tests.serving.requests.http_harness import SIZE, demo

MOST = 200


def go_on(grammar: bytes, table: Any, seed: int, answer: tuple[int, ...] = ()) -> tuple[int, ...]:
    """Open a request with part of its answer, and return the whole, with its end if it has one."""
    opening = Opening(1, Sampling(grammar=grammar, seed=seed), history=History(answer=answer))
    sampler = Sampler(opening.sampling, SIZE, None, GrammarMask(opening, table, SIZE))
    while len(answer) < MOST and not set(answer[-1:]) & set(demo().vocabulary.eos):
        logits = np.random.default_rng(len(answer)).normal(size=SIZE)
        answer += (sampler.draw(logits, len(answer)),)
    return answer


@given(schema=schemas, seed=st.integers(0, 99))
def test_every_finished_answer_fits_also_after_a_kill(schema: Schema, seed: int) -> None:
    vocabulary = demo().vocabulary
    table: Future[Any] = Future()
    table.set_result(table_of(vocabulary))
    constraint = Constraint("json_schema", json.dumps(schema))
    grammar = write_grammar(vocabulary, constraint, None, thinks=False)
    answer = go_on(grammar, table, seed)
    if answer[-1] in vocabulary.eos:
        text = b"".join(map(vocabulary.piece, answer[:-1])).decode()
        jsonschema.validate(json.loads(text), schema)
    assert go_on(grammar, table, seed, answer[: len(answer) // 2]) == answer
