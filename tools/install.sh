#!/bin/sh
# Usage: install.sh FOLDER BINARY…
# Links the first of the binaries that exists as FOLDER/starling. A copy would lose the ONNX Runtime beside the binary.
set -eu
folder=$1 link=$1/starling
shift

fail() {
    echo "error: $1" >&2
    exit 1
}

for binary; do
    [ -f "$binary" ] && break
done
[ -f "$binary" ] || fail "there is no binary to install (looked for $*); run \`make demo\` or \`make build\` first"
if [ -e "$link" ] && [ ! -L "$link" ]; then
    fail "$link exists and is not a link; remove it, or name another folder with BINDIR="
fi

binary=$(realpath "$binary")
mkdir -p "$folder"
ln -sfn "$binary" "$link"
echo "$link -> $binary"

found=$(command -v starling || true)
if [ -z "$found" ]; then
    echo "warning: $folder is not on the PATH; add it, or name another folder with BINDIR=" >&2
elif [ "$(realpath "$found")" != "$binary" ]; then
    echo "warning: the PATH leads to another starling first: $found" >&2
fi
