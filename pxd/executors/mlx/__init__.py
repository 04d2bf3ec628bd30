"""The MLX backend, on mlx-lm."""

import resource

# mlx-lm lowers the limit on open files when it is imported, and fails where the system allows less.
_set_limit = resource.setrlimit
resource.setrlimit = lambda *_: None
try:
    import mlx_lm.utils  # noqa: F401
finally:
    resource.setrlimit = _set_limit
