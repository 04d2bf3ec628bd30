import pytest

from pxd.doctor.full.redact import redact, redact_model_name


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot open /Users/Jo Doe/x.so: no such file", "cannot open PATH: no such file"),
        ("no '~/models/a,b' or C:\\Users\\jo", "no 'PATH' or PATH"),
        ("to 10.0.0.7:8471, fe80::1c2:3%en0 or [2001:db8::7]", "to ADDRESS, ADDRESS or [ADDRESS]"),
        ("at jos-mac.local and box:8471", "at ADDRESS and ADDRESS"),
        ("https://u:p@host/x failed for jo@example.com", "ADDRESS failed for ADDRESS"),
        ("peer 12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA left", "peer ID left"),
        ("GPU-8f6d3b1c-1111-2222-3333-0123456789ab is lost", "ID is lost"),
        ("Studio has no job for jo", "NAME has no job for NAME"),
        *[
            (harmless, harmless)
            for harmless in (
                "CUDA error: no kernel image for sm_120 in 12.6",
                "aten::_weight_int4pack_mm differs by 0.25 on cuda:0",
            )
        ],
    ],
)
def test_redact_replaces_paths_addresses_ids_and_names(text: str, expected: str) -> None:
    assert redact(text, ["jo", "studio", ""]) == expected


@pytest.mark.parametrize("folder", ["", "mlx-community/", "/home/jo/", "C:\\Users\\jo\\"])
def test_redact_model_name_strips_the_directory_or_owner(folder: str) -> None:
    name = "Qwen3-Coder-30B-A3B-Instruct-2507-UD-Q4_K_XL.gguf"
    assert redact_model_name(folder + name, ["jo"]) == name
