"""The PyTorch backend: transformers' model code with pxd's paged attention.

It is the reference for the other backends, and the fallback for models that they cannot run.
Start at `loader.py`.
"""

import os

# Otherwise transformers downloads kernels from the hub and runs them. It would also replace the
# `forward` of the modules that pxd routes through its own caches.
os.environ["USE_HUB_KERNELS"] = "NO"
