#!/bin/sh
# Installs Python packages once for all clones, and links them as .cache/NAME.
#
#   tools/python-packages.sh NAME ARGUMENTS_OF_PIP_INSTALL...
#
# The folder in the user's cache is named by a hash of the Python version, the arguments and the files that
# they name. No virtual environment is needed, and the system's packages are left alone.
set -eu
cd "$(dirname "$0")/.."
name=$1
shift
hash=$({ python3 -VV; echo "$@"; for word; do [ ! -f "$word" ] || cat "$word"; done; } | sha256sum | cut -c1-16)
folder=${XDG_CACHE_HOME:-$HOME/.cache}/starling/python/$name-$hash

if [ ! -d "$folder" ]; then
    echo "installing Python packages: $name" >&2
    mkdir -p "${folder%/*}"
    partial=$(mktemp -d "$folder.XXXXXX")
    trap 'rm -rf "$partial"' EXIT
    # uv is ten times as fast, but does not read pip's configuration, such as a private index.
    { [ "$name" != uv ] && tools/python-packages.sh uv uv==0.14.1 &&
        .cache/uv/bin/uv pip install --quiet --no-cache --python python3 --target "$partial" "$@"; } ||
        python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --upgrade --target "$partial" "$@"
    chmod 755 "$partial"
    # Another clone may have been faster.
    mv -T "$partial" "$folder" 2>/dev/null || [ -d "$folder" ]
fi
mkdir -p .cache
[ -L ".cache/$name" ] || rm -rf ".cache/$name"
ln -sfn "$folder" ".cache/$name"
