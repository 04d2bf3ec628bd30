"""The daemon's HTTP server: routes, authentication, per-caller quotas and response streaming.

The request and response formats of each client API are in `dialects`.
"""
