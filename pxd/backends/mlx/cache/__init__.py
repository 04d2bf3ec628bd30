"""The KV cache on MLX: each request's caches, the prefix cache, recurrent state and sliding
windows.
"""
