"""Sets up TLS 1.3 between two ranks, each of which accepts only the other's certificate."""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

from pxd.wire import LinkPeer, LinkSpec


def make_pinned_context(spec: LinkSpec, peer: LinkPeer) -> ssl.SSLContext:
    """Return the TLS context for `peer`. Raises `ssl.SSLError` for a malformed certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if peer.dialled else ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # The pinned certificate identifies the peer.
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=peer.certificate)
    if not peer.dialled:
        context.num_tickets = 0  # Sessions are never resumed.
    certificate_pem = ssl.DER_cert_to_PEM_cert(spec.certificate).encode()
    with expose_as_file(certificate_pem) as certificate, expose_as_file(spec.key) as key:
        context.load_cert_chain(certificate, key)
    return context


@contextmanager
def expose_as_file(data: bytes) -> Iterator[str]:
    """Yield a path from which `data` can be read once, for libraries that read only files.

    The path is that of a pipe, so the sandbox needs no writable directory.
    """
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb"):
        with open(write_fd, "wb") as pipe:
            pipe.write(data)
        yield f"/dev/fd/{read_fd}"
