"""Caches the layouts of images, so that a worker checks and lays out each image only once.

Agents send all their screenshots again in every turn, which then costs only their hashing.

A cache belongs to one `TokenizerProcess`, and so to one set of the processor's settings.

A *layout* says which tokens stand for an image in a prompt. A *tenant* is the API key that a
request came with.
"""

import hashlib
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

import trio

from pxd.chat.conversation import MessageImage
from pxd.chat.images.image_limits import MAX_FILE_BYTES
from pxd.chat.images.image_tokens import ImageLayout, PromptImages
from pxd.chat.tokenization.chat_worker import CountReply, JobResult, LayoutReply, ReadImage
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.models.errors import ModelError
from pxd.wire import MAX_IMAGES

MAX_ENTRIES = 4096
"""The cache's capacity in layouts and refusals, which take a few hundred bytes each."""


class ImagesRefused(ModelError):
    """Images of a chat cannot be used. `reasons` says why, by their `MessageImage.field`.

    The ingress replaces refused old images with notes and retries, so list all known refusals.
    """

    def __init__(self, reasons: Mapping[str, str]) -> None:
        super().__init__(next(f"{name}: {reason}" for name, reason in reasons.items()))
        self.reasons = reasons


class UnusableImage(ModelError):
    """A worker has refused an image, and always will."""


class DecoderStopped(ModelError):
    """A worker exceeded its limits or crashed over an image. That may not happen again."""


class _Rejection(NamedTuple):
    """Takes the place of the layout of an image that cannot be used."""

    reason: str


class ImageLayoutCache:
    def __init__(self, run_job: Callable[[ReadImage, str], Awaitable[JobResult]]) -> None:
        """`run_job` runs a tenant's job, and raises `UnusableImage` or `DecoderStopped`."""
        self._run_job = run_job
        # An LRU cache by (tenant, digest). If tenants shared entries, response times would reveal
        # which images others have sent.
        self._entries: OrderedDict[tuple[str, bytes], ImageLayout | _Rejection] = OrderedDict()
        self._tenant_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)

    async def lay_out(
        self, images: Sequence[MessageImage], max_tokens: int, tenant: str
    ) -> PromptImages:
        """Return the digest and layout of each image, in order.

        Raises:
            ImagesRefused: Some images cannot be used.
            PromptTooLong: By an estimate, the images alone exceed `max_tokens`.
        """
        _check_limits(images)
        digests = await trio.to_thread.run_sync(_hash_images, images)
        files = {digest: image.file for digest, image in zip(digests, images, strict=True)}
        num_uncached = sum(1 for digest in files if (tenant, digest) not in self._entries)
        if num_uncached > 1:
            # Refuse a prompt that is too long before decoding any image.
            estimates = {
                digest: await self._estimate_tokens(digest, file, tenant)
                for digest, file in files.items()
            }
            num_tokens = sum(estimates[digest] for digest in digests)
            if num_tokens > max_tokens:
                raise PromptTooLong(num_tokens)
        results = {
            digest: await self._get_or_compute_layout(digest, file, tenant)
            for digest, file in files.items()
        }
        layouts = []
        reasons = {}
        for index, (digest, image) in enumerate(zip(digests, images, strict=True)):
            layout = results[digest]
            if isinstance(layout, _Rejection):
                reasons[_field_name(index, image)] = layout.reason
            else:
                layouts.append((digest, layout))
        if reasons:
            raise ImagesRefused(reasons)
        return layouts

    async def _estimate_tokens(self, digest: bytes, file: bytes, tenant: str) -> int:
        """Return an image's tokens without decoding it; 0 for an image that will be refused."""
        if (entry := self._entries.get((tenant, digest))) is not None:
            return 0 if isinstance(entry, _Rejection) else entry.count
        try:
            reply = await self._run_job(ReadImage("estimate", file), tenant)
        except (UnusableImage, DecoderStopped):
            return 0  # Laying it out will say why.
        assert isinstance(reply, CountReply)
        return reply.tokens

    async def _get_or_compute_layout(
        self, digest: bytes, file: bytes, tenant: str
    ) -> ImageLayout | _Rejection:
        """Return an image's layout, or the reason why the image cannot be used."""
        key = tenant, digest
        if key not in self._entries:
            # The choices of a request come at the same time, with the same images.
            # With the lock, one of them decodes an image, and the others find it cached.
            async with self._tenant_locks[tenant]:
                try:
                    if key not in self._entries:
                        reply = await self._run_job(ReadImage("lay_out", file), tenant)
                        assert isinstance(reply, LayoutReply)
                        self._entries[key] = reply.layout
                except UnusableImage as error:
                    self._entries[key] = _Rejection(str(error))
                except DecoderStopped as error:
                    return _Rejection(str(error))  # Not cached: a retry may succeed.
        self._entries.move_to_end(key)
        if len(self._entries) > MAX_ENTRIES:
            self._entries.popitem(last=False)
        return self._entries[key]


def _check_limits(images: Sequence[MessageImage]) -> None:
    """Raise `ImagesRefused` for files that are too large, and the oldest beyond `MAX_IMAGES`."""
    reasons = {}
    for index, image in enumerate(images):
        if index < len(images) - MAX_IMAGES:
            reasons[_field_name(index, image)] = (
                f"a request may have {MAX_IMAGES} images, not {len(images)}; leave out old ones"
            )
        elif len(image.file) > MAX_FILE_BYTES:
            reasons[_field_name(index, image)] = (
                f"the image has more than {MAX_FILE_BYTES >> 20} MiB; scale it down, or save it "
                "as a JPEG"
            )
    if reasons:
        raise ImagesRefused(reasons)


def _hash_images(images: Sequence[MessageImage]) -> list[bytes]:
    return [hashlib.sha256(image.file).digest() for image in images]


def _field_name(index: int, image: MessageImage) -> str:
    return image.field or f"image {index + 1}"
