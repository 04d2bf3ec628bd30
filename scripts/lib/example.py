"""Split the built-in model into two stages and generate text, with no daemon and no network.

A cluster runs the same loop, with each engine in a process of its own; see pxd/README.md.
"""

import argparse
import os

from transformers import AutoTokenizer

from pxd.executors.backends import Backend
from pxd.executors.client.environments import is_in_this_environment
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.executors.worker.replies import run_step
from pxd.machine.process.scratch import private_temporary_directory
from pxd.models import DEMO_DIRECTORY
from pxd.request_options import SamplingParams
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import SchedulerConfig
from pxd.wire import Nack

LAYERS = [(0, 4), (4, 8)]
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

# One scheduler chooses the batches and the KV blocks for all stages.
scheduler = Scheduler(SchedulerConfig(capabilities=Capabilities.combine(capabilities)))
tokenizer = AutoTokenizer.from_pretrained(DEMO_DIRECTORY)
greedy, eos = SamplingParams(temperature=0), frozenset([tokenizer.eos_token_id])
for request_id, question in enumerate(QUESTIONS):
    chat = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
    scheduler.add(
        EngineRequest(request_id=request_id, tokens=prompt, max_new=16, sampling=greedy, eos=eos)
    )

outputs: list[list[int]] = [[] for _ in QUESTIONS]
while step := scheduler.schedule():
    print(f"step {step.number}: tokens per row {[row.num_tokens for row in step.rows]}")
    frame, body = step.to_frame(pipeline="example", session=1)  # `body` has token ids,
    for stage in stages:
        frame, body = run_step(stage, frame, body)  # then hidden states, and at last nothing.
        if isinstance(frame, Nack):
            raise SystemExit(f"step {step.number} failed: {frame.reason}")
    for result in scheduler.step_done(step.number, frame.tokens):
        outputs[result.request_id] += result.tokens

for question, output in zip(QUESTIONS, outputs, strict=True):
    print(question, "->", tokenizer.decode(output, skip_special_tokens=True))
