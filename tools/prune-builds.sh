#!/bin/sh
# Deletes compiled crates of this workspace from the shared build folder if the `target` folder of the clone
# that built them is gone. Compiled dependencies stay. See rustc-with-clippy.sh.
set -eu
build=$(cargo metadata --no-deps --format-version 1 | python3 -c 'import json, sys; print(json.load(sys.stdin)["build_directory"])')
for owner in "$build"/*/build/*/*/owner "$build"/*/*/build/*/*/owner; do
    if [ -L "$owner" ] && [ ! -e "$owner" ]; then
        rm -rf "${owner%/owner}"
    fi
done
