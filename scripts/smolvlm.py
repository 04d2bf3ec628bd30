"""Shows images to HuggingFaceTB/SmolVLM-256M-Instruct on real nodes, in float32 and with one tile.

`sdks`: it must read words and colours through each official SDK, on one node and on three.
`kills`: its tokens must be those of transformers, also if the first stage's executor or daemon is
killed during an encoding or during the answer. Only one node has the model's files. Where there
are network namespaces, each node has its own.
"""

import argparse
import base64
import io
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import product
from pathlib import Path
from typing import Any

import anthropic
import httpx
import ollama
import openai
from PIL import Image, ImageDraw, ImageFont
from prometheus_client.parser import text_string_to_metric_families

from scripts.netns import lan, why_not
from tests.e2e.daemons import DEADLINE_S, Daemon, all_hold, pipelines, wait_for
from tests.vision_models import load_reference, reference_prompt

MODEL = "smolvlm"
COLOUR, READ = "What color is the shape? Answer with one word.", "What does the text say?"
DESCRIBE, ANSWER_TOKENS = "Describe both images in detail.", 40
TOLERANCE = 1e-3
"""Of a token's log probability."""


def drawn(what: str, colour: str = "black") -> bytes:
    """A PNG file of an `ellipse`, a `rectangle` or a word."""
    image, file = Image.new("RGB", (512, 512), "white"), io.BytesIO()
    draw = ImageDraw.Draw(image)
    if what in ("ellipse", "rectangle"):
        getattr(draw, what)((106, 106, 406, 406), fill=colour)
    else:
        draw.text((256, 256), what, colour, ImageFont.load_default(120), anchor="mm")
    image.save(file, "PNG")
    return file.getvalue()


def data_url(file: bytes) -> str:
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def _chat(url: str, files: Sequence[bytes], question: str, **options: Any) -> Any:
    parts: list[Any] = [{"type": "image_url", "image_url": {"url": data_url(f)}} for f in files]
    messages: Any = [{"role": "user", "content": [*parts, {"type": "text", "text": question}]}]
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0)
    return client.chat.completions.create(model=MODEL, messages=messages, temperature=0, **options)


def by_chat(url: str, file: bytes, question: str, stream: bool) -> str:
    found = _chat(url, [file], question, stream=stream, max_tokens=12)
    if stream:
        return "".join(choice.delta.content or "" for chunk in found for choice in chunk.choices)
    return str(found.choices[0].message.content)


def by_responses(url: str, file: bytes, question: str, stream: bool) -> str:
    image = {"type": "input_image", "image_url": data_url(file), "detail": "auto"}
    items = [{"role": "user", "content": [image, {"type": "input_text", "text": question}]}]
    body: Any = {"model": MODEL, "input": items, "temperature": 0, "max_output_tokens": 16}
    responses = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0).responses
    if not stream:
        return str(responses.create(**body).output_text)
    with responses.stream(**body) as events:
        return events.get_final_response().output_text


def by_anthropic(url: str, file: bytes, question: str, stream: bool) -> str:
    source = {"type": "base64", "media_type": "image/png", "data": base64.b64encode(file).decode()}
    content = [{"type": "image", "source": source}, {"type": "text", "text": question}]
    body: Any = {"model": MODEL, "messages": [{"role": "user", "content": content}]}
    body |= {"max_tokens": 12, "extra_body": {"temperature": 0}}
    messages = anthropic.Anthropic(base_url=url, api_key="none", max_retries=0).messages
    if not stream:
        return str(messages.create(**body).content[0].text)
    with messages.stream(**body) as events:
        return events.get_final_text()


def by_ollama(url: str, file: bytes, question: str, stream: bool) -> str:
    messages = [{"role": "user", "content": question, "images": [file]}]
    body: Any = {"options": {"temperature": 0, "num_predict": 12}, "stream": stream}
    found = ollama.Client(url).chat(MODEL, messages, **body)
    return "".join(each.message.content for each in (found if stream else [found]))


def copy_model(source: Path, directory: Path) -> Path:
    shutil.copytree(source, directory)
    changes = {"config": {"dtype": "float32"}, "preprocessor_config": {"do_image_splitting": False}}
    for name, change in changes.items():
        path = directory / f"{name}.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | change))
    return directory


@contextmanager
def nodes(root: Path, model: Path, count: int) -> Iterator[list[Daemon]]:
    """Daemons that serve the model: one alone, or three stages and the rest as spares."""
    names = [f"node{number}-of-{count}" for number in range(1, count + 1)]
    options = ["--executor", "torch", *(("--max-layers", "14") if count > 1 else ())]
    with ExitStack() as stack:
        machines = [None] * count if why_not() else stack.enter_context(lan(names))
        daemons: list[Daemon] = []
        for name, machine in zip(names, machines, strict=True):
            own, join = ((), daemons[0].ticket()) if daemons else (("--model", str(model)), None)
            daemons.append(Daemon(root, name, *options, *own, join=join, machine=machine))
            stack.callback(daemons[-1].end)
        yield daemons


def head_and_ingress(daemons: Sequence[Daemon]) -> tuple[Daemon, Daemon]:
    """Wait until all are ready. The ingress is another node than the head, if there is one."""
    for daemon in daemons:
        status = daemon.wait_status(all_hold(len(daemons)), "all nodes hold layers")
    head = next(each for each in daemons if each.id == pipelines(status)[0][0]["node"])
    return head, next((each for each in daemons if each is not head), head)


def beside(daemon: Daemon) -> Any:
    """A context in which this thread reaches the daemon's API."""
    return daemon.machine.entered() if daemon.machine else nullcontext()


def encodings(*daemons: Daemon) -> int:
    """How many images they have encoded."""
    total = 0.0
    for daemon in daemons:
        with beside(daemon):
            text = httpx.get(f"{daemon.url}/metrics", timeout=DEADLINE_S).text
        samples = (each for one in text_string_to_metric_families(text) for each in one.samples)
        total += sum(each.value for each in samples if each.name == "pxd_images_encoded_total")
    return int(total)


def report(is_right: bool, text: str) -> bool:
    print("ok   " if is_right else "WRONG", text, flush=True)
    return is_right


def try_sdks(daemons: Sequence[Daemon]) -> Iterator[bool]:
    """Each pair of images has the same tokens, so the prefix cache must tell them apart."""
    head, ingress = head_and_ingress(daemons)
    cases = [(drawn("ellipse", "red"), COLOUR, "red"), (drawn("rectangle", "blue"), COLOUR, "blue")]
    cases += [(drawn(word), READ, word.lower()) for word in ("HELLO", "4721")]
    for ask, stream in product((by_chat, by_responses, by_anthropic, by_ollama), (False, True)):
        with beside(ingress):
            answers = [ask(ingress.url, file, question, stream) for file, question, _ in cases]
        is_right = all(case[2] in text.lower() for case, text in zip(cases, answers, strict=True))
        yield report(is_right, f"{ingress.name} {ask.__name__} {stream=}: {answers}")
    yield report(encodings(head) == len(cases), f"{encodings(head)} images were encoded")


def _stream(ingress: Daemon, files: Sequence[bytes], logprobs: list[Any]) -> int:
    """Append to `logprobs` as tokens arrive, and return the length of the prompt."""
    options = {"logprobs": True, "stream": True, "stream_options": {"include_usage": True}}
    with beside(ingress):
        for chunk in _chat(ingress.url, files, DESCRIBE, max_tokens=ANSWER_TOKENS, **options):
            logprobs += [
                t for each in chunk.choices if each.logprobs for t in each.logprobs.content
            ]
    return int(chunk.usage.prompt_tokens)


def try_kill(daemons: Sequence[Daemon], model: Path, victim: str, phase: str) -> bool:
    """Kill the head's `executor` or `daemon` during the `encoding` or the `answer`."""
    head, ingress = head_and_ingress(daemons)
    files = [drawn(victim, "green" if phase == "answer" else "red"), drawn(phase + victim[0])]
    logprobs: list[Any] = []
    before = encodings(head)
    survivors = [each for each in daemons if victim == "executor" or each is not head]
    with ThreadPoolExecutor(1) as pool:
        prompt_tokens = pool.submit(_stream, ingress, files, logprobs)
        if phase == "encoding":  # of the second image
            wait_for(lambda: encodings(head) > before or prompt_tokens.done(), "an encoding")
        else:
            wait_for(lambda: len(logprobs) > 2 or prompt_tokens.done(), "three tokens")
        for process in head.executors() if victim == "executor" else [head.process]:
            process.kill()
        killed_at, before = len(logprobs), encodings(*survivors)
    again = encodings(*survivors) - before
    length, wanted = _generate(model, files)
    found = [(each.token, each.logprob) for each in logprobs]
    error = max((abs(a[1] - b[1]) for a, b in zip(found, wanted, strict=False)), default=0)
    is_same = [token for token, _ in found] == [token for token, _ in wanted] and error < TOLERANCE
    if victim == "daemon":
        head.start()
    return report(
        is_same and prompt_tokens.result() == length and again == len(files),
        f"{victim} killed during the {phase}, after {killed_at} of {len(found)} tokens; {again} "
        f"images encoded since; prompt {prompt_tokens.result()} of {length}; error {error:.0e}",
    )


def _generate(model: Path, files: Sequence[bytes]) -> tuple[int, list[tuple[str, float]]]:
    """By transformers: the length of the prompt, and the answer's tokens and log probabilities."""
    from transformers import AutoTokenizer, logging

    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    prompt, tokenizer = (
        reference_prompt(model, [*files, DESCRIBE]),
        AutoTokenizer.from_pretrained(model),
    )
    options = {"do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    made = load_reference(model).generate(
        **prompt.arguments, max_new_tokens=ANSWER_TOKENS, **options
    )
    steps = zip(made.sequences[0, len(prompt.tokens) :].tolist(), made.logits, strict=True)
    return len(prompt.tokens), [
        (str(tokenizer.decode(token)), logits[0].log_softmax(-1)[token].item())
        for token, logits in steps
        if token != tokenizer.eos_token_id
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path, help="the directory of SmolVLM-256M-Instruct")
    parser.add_argument("--only", choices=("sdks", "kills"))
    given, results = parser.parse_args(), list[bool]()
    root = Path(tempfile.mkdtemp(prefix="pxd-smolvlm-"))
    print(f"The logs are in {root}, and stay there if something fails.", flush=True)
    model = copy_model(given.model, root / MODEL)
    for count in () if given.only == "kills" else (1, 3):
        with nodes(root, model, count) as daemons:
            results += try_sdks(daemons)
    if given.only != "sdks":
        with nodes(root, model, 4) as daemons:
            kills = product(("executor", "daemon"), ("encoding", "answer"))
            results += [try_kill(daemons, model, *kill) for kill in kills]
    if not all(results):
        sys.exit(1)
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
