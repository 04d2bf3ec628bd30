"""Images in a tokenizer's real process: each is decoded once, and a bad one costs only its chat."""

import hashlib
import os
import signal
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pytest
import trio

from pxd.chat.images import image_cache
from pxd.chat.images.image_cache import ImagesRefused
from pxd.chat.tokenization.chat_worker import Job, JobResult, ReadImage
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.chat.tokenization.tokenizer_pool import JobKind, TokenizerPool
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess
from tests.chat.images.hostile_images import hostile_files
from tests.chat.images.image_messages import ONE, THREE, TWO, said
from tests.support.vision_models import (
    TWO_IMAGES,
    make_processor_files,
    noise_png,
    reference_prompt,
)


@pytest.mark.slow
async def test_tokenizer_process_caches_image_layouts_and_isolates_bad_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, tasks, run = make_processor_files("mistral3", tmp_path), [], TokenizerPool.run

    async def record(
        pool: TokenizerPool, who: str, kind: JobKind, job: Job, limit: int
    ) -> JobResult:
        if isinstance(job.command, ReadImage):
            tasks.append(job.command.task)
        return await run(pool, who, kind, job, limit)

    monkeypatch.setattr(TokenizerPool, "run", record)
    expected, both = reference_prompt(directory), (said("user", *TWO_IMAGES),)
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            chat: TokenizerProcess = await nursery.start(TokenizerProcess("eye", directory).run)
            with pytest.raises(PromptTooLong):
                await chat.encode(both, {}, 40)
            assert tasks == ["estimate"] * 2

            async with trio.open_nursery() as choices:
                for _ in range(3):
                    choices.start_soon(chat.count, both, {})
            assert tasks.count("lay_out") == 2
            tasks.clear()
            found = await chat.encode(both, {}, 4000)
            assert (found.tokens, found.images, tasks) == (expected.tokens, expected.spans, [])
            for digest, file in found.files.items():
                assert hashlib.sha256(file).digest() == digest
                assert await chat.preprocess_image(file) == expected.inputs[digest]

            tasks.clear()
            for _ in range(2):
                with pytest.raises(ImagesRefused, match="image 2: the image is damaged") as caught:
                    await chat.count((said("user", ONE, ONE[:-40], b"/etc/passwd"),), {})
                assert [*caught.value.reasons] == ["image 2", "image 3"]
            assert tasks.count("lay_out") == 3
            with pytest.raises(ImagesRefused, match="image 1: a request may have 128 images"):
                await chat.count((said("user", *[ONE] * 129),), {})

            # No text waits for a decoder that hangs, and its crash is the image's fault.
            worker = chat._pool._queues["", "image"]._worker
            assert worker is not None
            worker.process.suspend()

            async def crash() -> None:
                with pytest.raises(ImagesRefused, match="crashed the decoder"):
                    await chat.count((said("user", TWO),), {})

            tasks.clear()
            async with trio.open_nursery() as clients:
                clients.start_soon(crash)
                while not tasks:
                    await trio.sleep(0.01)
                assert await chat.encode(both, {}, 4000) == found
                assert await chat.count((said("user", THREE),), {}, tenant="other")
                os.kill(worker.process.pid, signal.SIGKILL)
            assert await chat.count((said("user", TWO),), {})

            monkeypatch.setattr(image_cache, "MAX_ENTRIES", 8)
            for _, file in islice(hostile_files(0, ["/etc/passwd"]), 18):
                with suppress(ImagesRefused):
                    await chat.count((said("user", file),), {})
            await chat.count((said("user", noise_png(1, 1)),), {})
            assert len(chat._layouts._entries) == 8
            chat.stop()
