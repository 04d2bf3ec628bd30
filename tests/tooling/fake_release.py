"""Stand-ins with which scripts/release builds a single file in a second."""

from pathlib import Path

RELEASE = Path(__file__).parents[2] / "scripts/release"

STAND_INS = {
    "micromamba": """
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$CONDA_PKGS_DIRS" "$2/bin" "$2/lib/python3.15/site-packages"
touch "$2/lib/libgomp.so.1"
ln -s python3.15 "$2/bin/python"
cat >"$2/bin/python3.15" <<'END'
#!/bin/sh
case $* in
*__version__*) echo 0.1.0.dev1+gabcdef0 ;;
*--release\\ vulkan) [ -z "$OFFLINE" ] && echo 2.35 ;;
*--release\\ cuda) [ -z "$OFFLINE" ] && echo 2.99 ;;
*pxd\\ backend) echo "$PXD_BUNDLED_BACKEND" ;;
*) echo "$PXD_FILE runs $*" ;;
esac
END
printf '#!/bin/sh\\n' >"$2/bin/uv"
chmod +x "$2/bin/uv" "$2/bin/python3.15"
""",
    # Root unpacks for the whole machine.
    "id": "echo 1000",
    **dict.fromkeys(("podman", "buildah", "docker"), "exit 1"),
}
