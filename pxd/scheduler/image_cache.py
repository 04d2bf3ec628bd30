"""Decides which image the first stage encodes next, and which encodings it keeps.

Images are encoded one at a time, beside the steps, and only a little ahead of their requests'
prefill. Encodings stay until they are evicted, least recently used first, because a prefix hit may
end inside an image. Modeled on vLLM's `EncoderCacheManager`.

An encoding is the vision encoder's output for one image. The first stage stores it; this module
tracks only its key and size. An encoding is *reachable* if a request's prefill can get to it
without waiting for another image.

Turns are fair at three levels, called *parties*: the source (tenant), its client, and the request.
A party draws a rising ticket number when it begins to wait, and loses the ticket when it is served.
The lowest tickets go first.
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


def keyed_spans(request: EngineRequest) -> tuple[ImageSpan, ...]:
    """The request's spans, each with the key of its encoding in place of the file's digest.

    Only requests with the same `cache_salt` share encodings, so none can tell from its speed
    which images others have sent. The key covers the tokens, which were checked at the encoding.
    """
    salt = hashlib.sha256(b"pxd image key 1" + request.cache_salt).digest()

    def key(span: ImageSpan) -> bytes:
        tokens = array("i", request.tokens[span.start : span.end]).tobytes()
        return hashlib.sha256(salt + span.digest + tokens).digest()

    return tuple(msgspec.structs.replace(span, digest=key(span)) for span in request.images)


class ImageCache:
    """Keeps up to `capacity` bytes of encodings, and the newest one on top.

    Reachable encodings are never evicted. Prefill soon passes them, which makes them evictable, so
    waiting for memory always ends.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self.sizes: OrderedDict[bytes, int] = OrderedDict()
        """The bytes of each encoding by its key, in the order of eviction."""
        self._job: ImageJob | None = None
        # When each source, client and request began to wait for its turn.
        self._tickets: dict[tuple[object, ...], int] = {}
        self._next_ticket = count()

    def next_job(self, sequences: Items[Sequence]) -> ImageJob | None:
        """Return the image to encode now, if any. A call to `done` or `failed` must follow.

        `sequences` are those that have images left, and wait for nothing else.
        """
        reachable: dict[bytes, None] = {}  # an ordered set of keys
        wanted: dict[Sequence, ImageSpan] = {}  # the next image to encode for each
        for sequence in sequences:
            keys = [span.digest for span in sequence.images_left]
            ready = list(takewhile(lambda key: key in self.sizes, keys))
            reachable.update(dict.fromkeys(ready))
            if len(ready) < min(len(keys), LOOKAHEAD):
                wanted[sequence] = sequence.images_left[len(ready)]
        for key in reachable:
            self.sizes.move_to_end(key)
        self._update_tickets(wanted)

        reachable_bytes = sum(self.sizes[key] for key in reachable)
        if self._job or not wanted or not self._fits(reachable_bytes, len(reachable)):
            return None
        first = min(wanted, key=self._tickets_of)
        needed_later = {span.digest for sequence in sequences for span in sequence.images_left}
        # Evict those that nobody needs first, then those needed later; each kind oldest first.
        self._evict(sorted(self.sizes, key=lambda key: (key in reachable, key in needed_later)))
        span = wanted[first]
        self._job = ImageJob(
            first.request, index=first.images.index(span), key=span.digest, keep=tuple(self.sizes)
        )
        return self._job

    def _update_tickets(self, waiting: Iterable[Sequence]) -> None:
        """Give tickets to parties that begin to wait, and drop those that no longer do."""
        parties = dict.fromkeys(party for seq in waiting for party in _parties(seq.request))
        self._tickets = {
            party: self._tickets.get(party, next(self._next_ticket)) for party in parties
        }

    def _tickets_of(self, sequence: Sequence) -> list[int]:
        """Return the sort key by which sources take turns, then their clients, then requests."""
        return [self._tickets[party] for party in _parties(sequence.request)]

    def done(self, size: int) -> None:
        """Record that the first stage holds the job's encoding, of `size` bytes."""
        self.sizes[self._end_job().key] = size

    def failed(self) -> None:
        """Give up the job. Other requests with the same image get jobs of their own."""
        self._end_job()

    def _end_job(self) -> ImageJob:
        job = self._job
        self._job = None
        if job is None:
            raise ValueError("no image is being encoded")
        for party in _parties(job.request):
            self._tickets.pop(party, None)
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


def _parties(request: EngineRequest) -> list[tuple[object, ...]]:
    """Return keys for those that take turns: the request's source, its client, and itself."""
    path = request.source, request.client, request.number
    return [path[:1], path[:2], path]
