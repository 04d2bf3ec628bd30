"""The HTTP server below the routes: connections, limits on request bodies, and client
disconnects."""
