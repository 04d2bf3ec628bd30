"""Split the built-in model into two stages and generate text, with no daemon and no network.

A cluster runs the same loop, with each engine in a process of its own; see pxd/README.md.
"""

import argparse
import os
from collections import deque

from transformers import AutoTokenizer

from pxd.executors.environments import is_in_this_environment
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.machine.process.scratch import private_temporary_directory
from pxd.models import DEMO_DIRECTORY
from pxd.pipeline.head_context import HeadContext
from pxd.pipeline.head_state import HeadState
from pxd.pipeline.submission import Submission
from pxd.request_options import SamplingParams
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import SchedulerConfig
from pxd.wire import Nack
from pxd.worker.backend import Backend
from pxd.worker.replies import run_step

LAYERS = [(0, 4), (4, 8)]
NOW = 0.0
"""The head has no clock of its own. Here time stands still, so nothing ever times out."""
QUESTIONS = ["What is 8 + 9?", "What is 17 + 25?"]

parser = argparse.ArgumentParser(prog="scripts/example")
for name in ("first", "last"):
    parser.add_argument(name, nargs="?", default="mlx", choices=["mlx", "torch", "sglang"])
arguments = parser.parse_args()
backends = [arguments.first, arguments.last]
if backends == ["sglang", "sglang"]:
    parser.error("SGLang loads only one stage in a process; try `mlx sglang`")
for backend in backends:
    if not is_in_this_environment(backend):
        parser.error(f"{backend} is not installed; run `scripts/setup {backend}`")
# MLX would keep its compiled kernels in /tmp/mlx, which may belong to another user.
os.environ["TMPDIR"] = str(private_temporary_directory())

# Each stage loads only its own layers, and reports what its KV cache can hold.
stages, capabilities = [], []
for backend, (start, end) in zip(backends, LAYERS, strict=True):
    spec = LoadSpec(path=str(DEMO_DIRECTORY), start=start, end=end, kv_bytes=64 << 20)
    try:
        stages.append(Backend(backend).engine())
        capabilities.append(stages[-1].load(spec, progress=lambda _: None).capabilities)
    except ExecutorError as error:
        raise SystemExit(f"{backend} cannot load layers [{start}, {end}): {error}") from error
    print(f"layers [{start}, {end}) run on {backend}")

# One head, with one scheduler, chooses the batches and the KV blocks for all stages.
config = SchedulerConfig(capabilities=Capabilities.combine(capabilities), stages=len(stages))
head = HeadState(HeadContext("example"), Scheduler(config), session=1, now=NOW)
tokenizer = AutoTokenizer.from_pretrained(DEMO_DIRECTORY)
for question in QUESTIONS:
    chat = [{"role": "user", "content": question}]
    submission = Submission(
        pipeline="example",
        attempt_id=question,
        tokens=tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False),
        generated=0,
        max_new=16,
        sampling=SamplingParams(temperature=0),
        eos=(tokenizer.eos_token_id,),
    )
    head.submit("ingress", submission, NOW)

in_flight = deque(head.tick(NOW))
while in_flight:
    frame, body = in_flight.popleft()  # `body` has token ids,
    print(f"step {frame.step}: tokens per row {[row.num_tokens for row in frame.rows]}")
    for stage in stages:
        frame, body = run_step(stage, frame, body)  # then hidden states, and at last nothing.
        if isinstance(frame, Nack):
            raise SystemExit(f"step {frame.step} failed: {frame.reason}")
    if held_step := head.on_frame(len(stages) - 1, frame, NOW):
        in_flight.append(held_step)
    in_flight += head.tick(NOW)

outputs = [delivery.output for delivery in head.take_outputs()]
for question in QUESTIONS:
    tokens = [token for each in outputs if each.attempt_id == question for token in each.tokens]
    print(question, "->", tokenizer.decode(tokens, skip_special_tokens=True))
