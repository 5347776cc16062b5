#!/bin/sh
# Compiles one of the workspace's own crates. Cargo calls it with rustc and its arguments, in the clone's root.
set -eu

hash='' folder='' previous='' is_incremental=false is_release=false
for argument; do
    case "$previous $argument" in
    "-C extra-filename=-"*) hash=${argument#*=-} ;;
    "-C incremental="*) is_incremental=true ;;
    "-C opt-level=3") is_release=true ;;
    "--out-dir "*/deps) folder=${argument%/deps} ;;
    esac
    previous=$argument
done

# All clones share one build folder. Note which clone this output belongs to, so that
# prune-builds.sh can delete it when the clone is gone, and keep the incremental cache in the clone.
if [ -n "$hash" ] && [ -n "$folder" ]; then
    mkdir -p "$folder/owners" && ln -sfn "$PWD/target" "$folder/owners/$hash"
fi
if $is_incremental; then
    set -- "$@" -C "incremental=$PWD/target/incremental"
fi

# clippy-driver lints and compiles in one pass, so `cargo build`, `cargo test` and `make test` share their
# output. Release builds use rustc, because clippy switches off MIR optimisation.
if ! $is_release && clippy-driver --version >/dev/null 2>&1; then
    exec clippy-driver "$@"
fi
exec "$@"
