#!/bin/sh
# Compiles one of the workspace's own crates. Cargo calls it with rustc and its arguments, in the clone's root.
set -eu

# Incremental caches stay in the clone. Those of all crates would take over 4 GB, so a build of everything
# (`make test`) starts new ones only for the crates of actors/, which are edited most.
incremental_option() {
    if [ -z "${STARLING_FEW_CACHES:-}" ] || [ "${CARGO_MANIFEST_DIR%/*}" = "$PWD/actors" ] ||
        ls -d "target/incremental/$CARGO_CRATE_NAME"-* >/dev/null 2>&1; then
        echo "incremental=$PWD/target/incremental"
    else
        echo codegen-units=16
    fi
}

unit='' previous='' is_release=false
for argument; do
    shift
    case "$previous $argument" in
    # Raft is optimised for the nodes of other tests. Its own tests would only take longer to compile.
    "-C opt-level=1") case " $* " in *" --test "*) argument=opt-level=0 ;; esac ;;
    # Cargo gives each compilation the folder PROFILE/build/PACKAGE/HASH.
    "--out-dir "*/out) unit=${argument%/out} ;;
    "-C incremental="*) argument=$(incremental_option) ;;
    esac
    previous=$argument
    set -- "$@" "$argument"
done
case ${unit%/build/*} in */release | */dist) is_release=true ;; esac

# The tests start the program thousands of times. At a fixed address, it starts without relocating its tables.
if ! $is_release && [ "${CARGO_BIN_NAME:-}" = starling ] && [ "$(uname)" = Linux ]; then
    set -- "$@" -C relocation-model=static
fi

# All clones share one build folder. Note which clone this output belongs to, so that
# prune-builds.sh can delete it when the clone is gone.
[ -z "$unit" ] || ln -sfn "$PWD/target" "$unit/owner"

# clippy-driver lints and compiles in one pass, so `cargo build`, `cargo test` and `make test` share their
# output. Release builds use rustc, because clippy switches off MIR optimisation.
if ! $is_release && clippy-driver --version >/dev/null 2>&1; then
    exec clippy-driver "$@"
fi
exec "$@"
