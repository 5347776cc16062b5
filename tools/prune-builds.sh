#!/bin/sh
# Deletes compiled crates of this workspace from the shared build folder if the `target` folder of the clone
# that built them is gone. Compiled dependencies stay. See rustc-with-clippy.sh.
set -eu
build=$(cargo metadata --no-deps --format-version 1 | python3 -c 'import json, sys; print(json.load(sys.stdin)["build_directory"])')
for owner in "$build"/*/owners/* "$build"/*/*/owners/*; do
    if [ -L "$owner" ] && [ ! -e "$owner" ]; then
        folder=${owner%/owners/*} hash=${owner##*/}
        rm -rf "$folder"/.fingerprint/*-"$hash" "$folder"/deps/*-"$hash"* "$owner"
    fi
done
