import pytest

from tests.checks.fault_injection.served_model import write_demo_gguf


@pytest.fixture(scope="session")
def demo_gguf(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of the built-in model as a GGUF file, which runs on llama.cpp."""
    pytest.importorskip("llama_cpp")
    return str(write_demo_gguf(tmp_path_factory.mktemp("gguf")))
