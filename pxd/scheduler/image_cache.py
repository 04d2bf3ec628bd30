"""Decides which image the first stage encodes next, and which encodings it keeps.

Images are encoded one at a time, beside the steps, and only a little ahead of their requests'
prefill. Encodings stay until they are evicted, least recently used first, because a prefix hit may
end inside an image. Modeled on vLLM's `EncoderCacheManager`.

An encoding is the vision encoder's output for one image. The first stage stores it; this module
tracks only its key and size.

`ImageCache.sizes` must list only what the first stage holds, so keys are added after the encoding,
and evicted only with a job. Sequences share that dict: change it in place.
`tests/scheduler/test_image_cache.py` tests the memory bound and the turns.
"""

import hashlib
from array import array
from collections import OrderedDict
from collections.abc import Iterable
from collections.abc import Sequence as Items
from itertools import count, takewhile

import msgspec

from pxd.scheduler.requests import EngineRequest, Sequence
from pxd.wire import ImageSpan

MAX_ENCODINGS = 1024
LOOKAHEAD = 2
"""A request has at most this many images encoded ahead of its prefill."""


class ImageJob(msgspec.Struct, frozen=True):
    """An order to encode the image at `index` in `request`, and store it as `key`.

    Once the steps sent so far have run, the first stage may drop all encodings not in `keep`.
    """

    request: EngineRequest
    index: int
    key: bytes
    keep: tuple[bytes, ...]


def assign_encoding_keys(request: EngineRequest) -> tuple[ImageSpan, ...]:
    """The request's spans, each with the key of its encoding in place of the file's digest.

    Only requests with the same `cache_salt` share encodings, so none can tell from its speed
    which images others have sent. The key covers the tokens, which were checked at the encoding.
    """
    salt = hashlib.sha256(b"pxd image key 1" + request.cache_salt).digest()

    def key(span: ImageSpan) -> bytes:
        tokens = array("i", request.tokens[span.start : span.end]).tobytes()
        return hashlib.sha256(salt + span.digest + tokens).digest()

    return tuple(msgspec.structs.replace(span, digest=key(span)) for span in request.images)


class _RoundRobin:
    """Takes turns among tenants, then among a tenant's clients, then among a client's requests.

    At each level, whoever starts to wait draws a ticket number, and the lowest ticket goes first.
    """

    def __init__(self) -> None:
        self._tickets: dict[tuple[object, ...], int] = {}
        self._ticket_counter = count()

    def set_waiting(self, sequences: Iterable[Sequence]) -> None:
        """Issue tickets to newcomers, and drop the tickets of those that no longer wait."""
        old_tickets = self._tickets
        self._tickets = {}
        for sequence in sequences:
            for key in self._level_keys(sequence.request):
                if key in old_tickets:
                    self._tickets[key] = old_tickets[key]
                elif key not in self._tickets:
                    self._tickets[key] = next(self._ticket_counter)

    def sort_key(self, sequence: Sequence) -> list[int]:
        return [self._tickets[key] for key in self._level_keys(sequence.request)]

    def mark_served(self, request: EngineRequest) -> None:
        """Send the request, its client and its tenant to the back of their lines."""
        for key in self._level_keys(request):
            self._tickets.pop(key, None)

    @staticmethod
    def _level_keys(request: EngineRequest) -> list[tuple[object, ...]]:
        return [
            (request.tenant,),
            (request.tenant, request.client),
            (request.tenant, request.client, request.request_id),
        ]


class ImageCache:
    """Keeps up to `capacity` bytes of encodings, and the newest one on top.

    An encoding is pinned while a prefill can reach it without waiting for another image. The
    prefill soon passes and unpins it, so waiting for memory always ends.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self.sizes: OrderedDict[bytes, int] = OrderedDict()
        """The bytes of each encoding by its key, in the order of eviction."""
        self.job: ImageJob | None = None
        self._round_robin = _RoundRobin()

    def _survey(
        self, sequences: Items[Sequence]
    ) -> tuple[dict[bytes, None], dict[Sequence, ImageSpan]]:
        """Return the keys that must stay, as an ordered set, and each sequence's next image."""
        pinned: dict[bytes, None] = {}
        next_spans: dict[Sequence, ImageSpan] = {}
        for sequence in sequences:
            keys = [span.digest for span in sequence.images_left]
            ready = list(takewhile(lambda key: key in self.sizes, keys))
            pinned.update(dict.fromkeys(ready))
            if len(ready) < min(len(keys), LOOKAHEAD):
                next_spans[sequence] = sequence.images_left[len(ready)]
        return pinned, next_spans

    def _has_room(self, pinned: dict[bytes, None]) -> bool:
        return self._fits(sum(self.sizes[key] for key in pinned), len(pinned))

    def has_work(self, sequences: Items[Sequence]) -> bool:
        """Whether an image is being encoded, or `next_job` would return one."""
        pinned, next_spans = self._survey(sequences)
        return self.job is not None or (bool(next_spans) and self._has_room(pinned))

    def next_job(self, sequences: Items[Sequence]) -> ImageJob | None:
        """Return the image to encode now, if any. A call to `finish_job` or `abort_job` must
        follow.

        `sequences` are those that have images left, and wait for nothing else.
        """
        pinned, next_spans = self._survey(sequences)
        for key in pinned:
            self.sizes.move_to_end(key)
        self._round_robin.set_waiting(next_spans)

        if self.job or not next_spans or not self._has_room(pinned):
            return None
        first = min(next_spans, key=self._round_robin.sort_key)
        needed_later = {span.digest for sequence in sequences for span in sequence.images_left}
        # Evict those that nobody needs first, then those needed later; each kind oldest first.
        self._evict(sorted(self.sizes, key=lambda key: (key in pinned, key in needed_later)))
        span = next_spans[first]
        self.job = ImageJob(
            first.request, index=first.images.index(span), key=span.digest, keep=tuple(self.sizes)
        )
        return self.job

    def finish_job(self, size: int) -> None:
        """Record that the first stage holds the job's encoding, of `size` bytes."""
        self.sizes[self._end_job().key] = size

    def abort_job(self) -> None:
        """Give up the job. Other requests with the same image get jobs of their own."""
        self._end_job()

    def _end_job(self) -> ImageJob:
        job = self.job
        self.job = None
        if job is None:
            raise ValueError("no image is being encoded")
        self._round_robin.mark_served(job.request)
        return job

    def _fits(self, size: int, encodings: int) -> bool:
        return size <= self._capacity and encodings < MAX_ENCODINGS

    def _evict(self, keys: Items[bytes]) -> None:
        """Evict the first of `keys` until the rest fit."""
        size = sum(self.sizes.values())
        for key in keys:
            if self._fits(size, len(self.sizes)):
                return
            size -= self.sizes.pop(key)
