from tests.serving.conftest import clock

__all__ = ["clock"]
