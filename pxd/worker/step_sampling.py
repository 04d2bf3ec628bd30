"""Turns the logits of one step into its results, on the last stage."""

from collections.abc import Mapping, Sequence
from typing import cast

from pxd.executors.protocol import StepSample, get_token_id
from pxd.scheduler.sampling import SamplingState
from pxd.wire import PLACEHOLDER, Step
from pxd.worker.async_decode import AsyncDecoder
from pxd.worker.request_state import RequestState
from pxd.worker.runner import ForwardOutput
from pxd.worker.sampling.array_ops import Array
from pxd.worker.sampling.candidates import CandidateChooser, Candidates, DeviceLogits
from pxd.worker.sampling.sampler import Sampler
from pxd.worker.step_checks import list_preceding_draft_tokens, sample_positions


class StepSampling:
    """The samples of a step. `requests` is the engine's live table of requests."""

    def __init__(self, sampler: Sampler, step: Step, requests: Mapping[int, RequestState]) -> None:
        self._sampler = sampler
        self._step = step
        self._requests = requests
        # These have an entry for each sample.
        self._request_ids: list[int] = []
        self._positions: list[int] = []
        self._states: list[SamplingState] = []
        self._drafts: list[int | None] | None = None
        self._chooser: CandidateChooser | None = None

    def prepare(self) -> None:
        """Do what needs no logits, unless that has been done."""
        if self._states:
            return
        step = self._step
        for request_id, position in sample_positions(step.rows):
            self._request_ids.append(request_id)
            self._positions.append(position)
            self._states.append(self._state_of(request_id))
        self._prefetch_masks()
        # Without the drafts' ids, every position is sampled, and the head finds the accepted ones.
        if step.token_ids and any(row.num_samples > 1 for row in step.rows):
            self._drafts = list_preceding_draft_tokens(step, self._requests)

    def prepare_for_candidates(self) -> None:
        """After `prepare`, also do the sampler's work that needs no `DeviceLogits`."""
        self._chooser = CandidateChooser(self._states, self._positions)

    def _prefetch_masks(self) -> None:
        for state in self._states:
            if state.mask is not None:
                state.mask.prefetch()

    def _state_of(self, request_id: int) -> SamplingState:
        return cast(SamplingState, self._requests[request_id].sampling)

    def find_undecided(self, candidates: Candidates, first: int) -> list[int]:
        """Implements `ForwardBatch.find_undecided`."""
        self.prepare()
        return self._sampler.find_undecided(candidates, self._states, self._positions, first)

    def sample(self, output: ForwardOutput, decoder: AsyncDecoder | None) -> list[StepSample]:
        """Return a result for each sampled position, after `prepare`."""
        for index, hidden in sorted(output.normed.items()):
            row = self._step.rows[index]
            if (pooler := self._state_of(row.request_id).pooler) is not None:
                pooler.add(hidden, row.position)
        if not self._states:
            return []
        results = self._sample_logits(output.values, decoder)
        # Waking a worker for each grammar would delay a next step that is probably waiting.
        if not self._step.is_ahead:
            self._prefetch_masks()
        return results

    def _sample_logits(
        self, logits: Array | DeviceLogits, decoder: AsyncDecoder | None
    ) -> list[StepSample]:
        rows = logits, self._states, self._positions, self._request_ids
        if self._drafts is not None:
            return [*self._sampler.verify(*rows, self._drafts, self._chooser)]
        if decoder is None:
            return [*self._sampler.sample(*rows, self._chooser)]
        pending = self._sampler.start(*rows)
        decoder.launch_next_step(self._step, pending)
        return [*self._sampler.finish(pending)]

    def note_last_samples(
        self, results: Sequence[StepSample], last_samples: dict[int, int | None]
    ) -> None:
        """Record what `fill_placeholders` is to put into each request's next row."""
        index = 0
        for row in self._step.rows:
            token = get_token_id(results[index]) if row.num_samples == 1 else PLACEHOLDER
            has_ended = token in self._requests[row.request_id].eos
            last_samples[row.request_id] = None if has_ended else token
            index += row.num_samples
