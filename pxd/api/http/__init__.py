"""The HTTP server below the routes: connections, limits on request bodies, and client
disconnects."""

from pxd.patches import defer_hypercorn_imports

defer_hypercorn_imports()
