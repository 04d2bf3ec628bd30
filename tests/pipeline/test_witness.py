"""A prompt's success counts against its machine only if it repeats what had failed."""

from pxd.pipeline.blame import Witness
from pxd.request_options import SamplingParams
from pxd.wire import NewRequest, Row, Step, Tensor


class Stage:
    """Shows a witness steps of one row, all for the same prompt. A crash ends the session."""

    def __init__(self) -> None:
        self._witness = Witness()
        self._session = 0

    def _step(self, seed: int, row: tuple[int, int, int]) -> Step:
        request = NewRequest(seed, SamplingParams(seed=seed), prompt_id=7)
        return Step(
            pipeline="p",
            session=self._session,
            step=0,
            rows=(Row(seed, *row),),
            tensor=Tensor("i32", (row[1],)),
            new_requests=(request,),
        )

    def passes(self, seed: int, *row: int) -> None:
        self._witness.note_success(self._step(seed, row), now=0)

    def is_blamed_for(self, seed: int, *row: int) -> bool:
        ruling = self._witness.rule(self._step(seed, row), None, now=0)
        self._session += 1
        return ruling.verdict.is_machine_fault


def test_only_the_failed_choice_clears_itself_by_decoding_further() -> None:
    stage = Stage()
    assert not stage.is_blamed_for(1, 60, 1, 1)
    stage.passes(2, 70, 1, 1)
    assert not stage.is_blamed_for(1, 61, 1, 1)
    stage.passes(1, 70, 1, 1)
    assert stage.is_blamed_for(1, 90, 1, 1)


def test_prompt_that_is_sent_again_and_fails_as_before_is_still_the_cause() -> None:
    stage = Stage()
    assert not any(stage.is_blamed_for(1, position, 1, 1) for position in (60, 61, 62, 60))
    assert stage.is_blamed_for(1, 0, 32, 0)


def test_chunk_is_cleared_by_one_as_large_even_without_output() -> None:
    stage = Stage()
    assert not stage.is_blamed_for(1, 0, 2048, 0)
    stage.passes(1, 3000, 128, 0)
    stage.passes(1, 3128, 1, 1)
    assert not stage.is_blamed_for(2, 1000, 128, 0)
    stage.passes(2, 1100, 128, 0)
    assert stage.is_blamed_for(2, 5000, 128, 0)
