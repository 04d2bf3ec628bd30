"""Runs a first stage's vision encoder in a thread, so that steps go on meanwhile.

The dictionary of encodings has no lock. This thread only adds the image it was given, and the
engine's thread evicts only in `submit`, when no image is being encoded.
"""

import logging
import os
import queue
import threading
from collections.abc import Callable

import msgspec
import numpy as np

from pxd.bounds import MAX_REASON
from pxd.executors.messages import EncodeImageInputs, ImageEncoded
from pxd.executors.protocol import ExecutorError
from pxd.executors.step_errors import is_out_of_memory
from pxd.machine.process import memory
from pxd.models.image_inputs import ImageInputs
from pxd.wire import Buffer
from pxd.worker.batch_images import ImageEmbeddings
from pxd.worker.runner import EncodeImage

log = logging.getLogger(__name__)


class ImageThread:
    """Adds encodings to the engine's `encoded` images, and replies once to each command. The daemon
    sends no command before it has the reply to the last."""

    def __init__(
        self,
        encode: EncodeImage,
        encoded: dict[bytes, ImageEmbeddings],
        reply: Callable[[ImageEncoded], None],
        wait_for_device: Callable[[], None],
    ) -> None:
        self._encode = encode
        self._encoded = encoded
        self._reply = reply
        self._wait_for_device = wait_for_device
        self._jobs: queue.SimpleQueue[tuple[bytes, Buffer]] = queue.SimpleQueue()
        # One thread for all images: tensor libraries keep streams and pools for each thread.
        threading.Thread(target=self._run, name="vision-encoder", daemon=True).start()

    def submit(self, command: EncodeImageInputs, body: Buffer) -> None:
        """Evict what the command does not keep, and queue its image.

        Call this from the engine's thread, since earlier steps may need the evicted encodings.
        """
        for key in self._encoded.keys() - {command.key, *command.keep}:
            del self._encoded[key]
        if (cached := self._encoded.get(command.key)) is not None:
            # It was encoded for a session that has ended.
            self._reply(ImageEncoded(cached.nbytes, reused=True))
        else:
            self._jobs.put((command.key, body))

    def _run(self) -> None:
        while True:
            reply = self._encode_and_store(*self._jobs.get())
            memory.trim()
            self._reply(reply)

    def _encode_and_store(self, key: bytes, body: Buffer) -> ImageEncoded:
        try:
            inputs = msgspec.msgpack.decode(body, type=ImageInputs)
            embeddings = _validate_embeddings(self._encode(inputs), len(inputs.tokens))
            self._encoded[key] = embeddings
        except ExecutorError as error:
            failure = str(error)
        except Exception as error:
            log.exception("the vision encoder failed")
            self._exit_if_device_is_broken()
            failure = f"the vision encoder failed: {type(error).__name__}: {error}"
            if is_out_of_memory(error):
                failure = "the vision encoder ran out of memory; send a smaller image"
        else:
            return ImageEncoded(embeddings.nbytes)
        return ImageEncoded(failure=failure[:MAX_REASON] or "the vision encoder failed")

    def _exit_if_device_is_broken(self) -> None:
        """End the process after an error that CUDA keeps. The failure is then judged as a crash
        during this image. Otherwise, the next step's requests would get the blame."""
        try:
            self._wait_for_device()
        except Exception:
            log.exception("the device no longer works")
            os._exit(1)


def _validate_embeddings(embeddings: ImageEmbeddings, tokens: int) -> ImageEmbeddings:
    """Return `embeddings`, or raise `ExecutorError` if they would make a whole step fail."""
    if embeddings.ndim != 3 or not embeddings.size or embeddings.shape[1] != tokens:
        raise ExecutorError(
            f"the vision encoder returned the shape {embeddings.shape} for {tokens} tokens"
        )
    if not np.isfinite(embeddings).all():
        raise ExecutorError("the vision encoder computed NaN or infinity")
    return embeddings
