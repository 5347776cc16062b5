#!/bin/sh
# Compiles one of the workspace's crates. Development builds use clippy-driver, which lints and compiles
# in one pass, so `cargo build`, `cargo test` and `make test` share their output.
# Release builds use rustc, because clippy switches off MIR optimisation.
case " $* " in
*" opt-level=3 "*) ;;
*) clippy-driver --version >/dev/null 2>&1 && exec clippy-driver "$@" ;;
esac
exec "$@"
