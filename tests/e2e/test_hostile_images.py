"""Sends damaged and hostile images to a real node, in all dialects.

Each must get a 400 or an answer. The daemon's memory must stay flat, and nobody may open the file
or connect to the port that the images name. The sandbox is off, since it would hide such attempts.
"""

import base64
import errno
import os
import random
import socket
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from tests.chat.images.hostile_images import hostile_files
from tests.e2e.daemons import DEADLINE_S, Daemon, serving_on
from tests.support.vision_models import make_vision_model

pytestmark = pytest.mark.slow

MAX_GROWTH = 32 << 20
"""Of the daemon, after the first tenth of the images."""


def _request(dialect: int, model: str, data: str, url: str) -> tuple[str, dict[str, Any]]:
    def body(key: str, part: dict[str, Any], **more: Any) -> dict[str, Any]:
        return {"model": model, key: [{"role": "user", "content": [part]}], **more}

    if dialect == 0:
        part = {"type": "image_url", "image_url": {"url": url}}
        return "/v1/chat/completions", body("messages", part, max_tokens=1)
    if dialect == 1:
        part = {"type": "input_image", "image_url": url}
        return "/v1/responses", body("input", part, max_output_tokens=16, store=False)
    if dialect == 2:
        source = {"type": "base64", "media_type": "image/png", "data": data}
        source = source if url.startswith("data:") else {"type": "url", "url": url}
        return "/v1/messages", body("messages", {"type": "image", "source": source}, max_tokens=1)
    messages = [{"role": "user", "content": "?", "images": [data]}]
    options = {"stream": False, "options": {"num_predict": 1}}
    return "/api/chat", {"model": model, "messages": messages, **options}


def _requests(
    seed: int, model: str, targets: Sequence[str]
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    rng = random.Random(seed)
    for kind, file in hostile_files(seed, targets):
        data = base64.b64encode(file).decode()
        yield kind, *_request(rng.randrange(4), model, data, f"data:image/png;base64,{data}")
        if kind == "reference":
            target = rng.choice(targets)
            yield "path or URL", *_request(rng.randrange(4), model, target, target)


class Canaries(threading.Thread):
    """Watches a named pipe and a port. `touched` says what somebody did to them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(daemon=True)
        self._pipe, self._server = directory / "secret.png", socket.create_server(("127.0.0.1", 0))
        os.mkfifo(self._pipe)
        self._server.settimeout(0.1)
        url = f"http://127.0.0.1:{self._server.getsockname()[1]}/secret.png"
        self.targets = str(self._pipe), self._pipe.as_uri(), url
        self.touched: list[str] = []

    def run(self) -> None:
        while True:
            try:
                self._server.accept()[0].close()
                self.touched.append("a connection was made")
            except TimeoutError:
                self._check_pipe()

    def _check_pipe(self) -> None:
        try:
            # This succeeds only while a reader waits.
            os.close(os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK))
            self.touched.append("a file was opened")
        except OSError as error:
            if error.errno not in (errno.ENXIO, errno.ENOENT):
                raise


def attack(daemon: Daemon, directory: Path, images: int, seed: int) -> list[str]:
    """Print what became of the images, and return what went wrong."""
    [model] = daemon.wait_status(serving_on(1), "the model is served")["models"]
    canaries, process = Canaries(directory), psutil.Process(daemon.process.pid)
    canaries.start()
    outcomes, problems, sizes = Counter[tuple[str, int]](), [], []
    with httpx.Client(base_url=daemon.url, timeout=DEADLINE_S) as client:
        requests = islice(_requests(seed, model["name"], canaries.targets), images)
        for number, (kind, path, body) in enumerate(requests, 1):
            response = client.post(path, json=body)
            outcomes[kind, response.status_code] += 1
            if response.status_code not in (200, 400):
                problems.append(f"image {number} ({kind}) at {path}: {response.text[:300]}")
            if number % max(images // 10, 1) == 0:
                sizes.append(process.memory_info().rss)
                print(f"{number:5} images: the daemon has {sizes[-1] >> 20} MiB", flush=True)
    for kind in sorted({kind for kind, _ in outcomes}):
        print(f"{kind:14} {outcomes[kind, 200]:4} answered {outcomes[kind, 400]:4} refused")
    if not any(status == 200 for _, status in outcomes):
        problems.append("no image got an answer: can the model see?")
    if max(sizes) > sizes[0] + MAX_GROWTH:
        problems.append(f"the daemon grew by {(max(sizes) - sizes[0]) >> 20} MiB")
    if "Traceback" in daemon.log:
        problems.append(f"the log has a traceback: {daemon.log.partition('Traceback')[2][:2000]}")
    return problems + canaries.touched


@pytest.mark.extended
def test_hostile_images_get_200_or_400_with_no_leak_file_read_or_ssrf(tmp_path: Path) -> None:
    model = make_vision_model("qwen3_vl", tmp_path / "model")
    options = "--model", str(model), "--executor", "torch"
    daemon = Daemon(tmp_path, "node", *options, environment={"PXD_SANDBOX": "off"})
    try:
        assert attack(daemon, tmp_path, images=1000, seed=0) == []
    finally:
        daemon.end()
