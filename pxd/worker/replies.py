"""Turns an engine's result of a step into the message that the stage sends on."""

import msgspec

from pxd.executors.protocol import SampleResult, StepRejected, TokenWithDrafts, TokenWithLogprobs
from pxd.scheduler.placeholders import fill_drafts, report_drafts
from pxd.scheduler.sampling import ConstraintError
from pxd.wire import Buffer, Drafted, Nack, Sampled, SampledToken, Step, Tensor
from pxd.worker.encoder_engine import EncoderEngine
from pxd.worker.engine import Engine
from pxd.worker.step_checks import sample_positions

MAX_REASON_CHARACTERS = 2000


def run_step(
    engine: Engine | EncoderEngine, step: Step, body: Buffer
) -> tuple[Sampled | Nack | Step, Buffer]:
    """Run a step and make its reply. Never raises because of a step's content."""
    if step.is_ahead and isinstance(engine, Engine):
        step, body = engine.fill_placeholders(step, body)
    kept = {}
    if step.keeps_drafts and isinstance(engine, Engine) and _get_ends(engine) == (True, True):
        kept = engine.get_kept_drafts(step)
        step, body = fill_drafts(step, body, kept)
    try:
        output = engine.step(step, body)
    except StepRejected as error:
        nack = Nack(
            pipeline=step.pipeline,
            session=step.session,
            step=step.step,
            code=error.code,
            reason=error.reason[:MAX_REASON_CHARACTERS],
            request_ids=error.request_ids,
        )
        return nack, b""
    # The output is either (Tensor, hidden states), or from the last stage a tuple of samples.
    if len(output) == 2 and isinstance(output[0], Tensor):
        # Not the last stage: pass the step on, with hidden states as its body.
        tensor, hidden = output
        return msgspec.structs.replace(step, tensor=tensor), hidden
    tokens = tuple(
        _to_sampled_token(request_id, position, token)
        for (request_id, position), token in zip(sample_positions(step.rows), output, strict=True)
        if token is not None
    )
    sampled = Sampled(pipeline=step.pipeline, session=step.session, step=step.step, tokens=tokens)
    # The scheduler must learn which drafts were verified, even if the drafter has failed since.
    return report_drafts(sampled, kept) if kept else sampled, b""


def draft_after_reply(engine: Engine | EncoderEngine, step: Step) -> Drafted | None:
    """Make the drafts of a step that `keeps_drafts`, and return those that the head waits for."""
    if not (step.keeps_drafts and step.num_mtp_tokens and isinstance(engine, Engine)):
        return None
    drafts = engine.draft_deferred()
    if _get_ends(engine) != (False, True):
        return None
    return Drafted(pipeline=step.pipeline, session=step.session, step=step.step, drafts=drafts)


def _get_ends(engine: Engine) -> tuple[bool, bool] | None:
    """Return whether a loaded stage is the first, and whether it is the last."""
    return (engine.runner.config.first, engine.runner.config.last) if engine.runner else None


def _to_sampled_token(
    request_id: int, position: int, result: SampleResult | TokenWithDrafts
) -> SampledToken:
    """Convert a result for the wire. Failures and embeddings get the dummy token 0."""
    match result:
        case TokenWithDrafts():
            token = _to_sampled_token(request_id, position, result.result)
            return msgspec.structs.replace(token, drafts=result.drafts)
        case ConstraintError():
            return SampledToken(request_id, position, 0, failure=result.failure)
        case bytes():
            return SampledToken(request_id, position, 0, vector=result)
        case TokenWithLogprobs():
            return SampledToken(request_id, position, result.token, result.logprobs)
    return SampledToken(request_id, position, result)
