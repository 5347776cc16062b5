#!/bin/sh
# Names every program that the tests need and that `make test` cannot fetch into its cache.
# With --build, it names only those for the build, the lints and `make test-quick`.
set -eu
missing=''
need() { # Debian's package, then a command that works if it is installed
    package=$1
    shift
    "$@" >/dev/null 2>&1 || missing="$missing $package"
}
pairs='cc:gcc c++:g++ perl:perl git:git curl:curl openssl:openssl pgrep:procps flock:util-linux'
[ "${1:-}" = --build ] || pairs="$pairs java:openjdk-25-jre-headless mvn:maven ip:iproute2 mount:mount unshare:util-linux"
for pair in $pairs; do
    need "${pair#*:}" command -v "${pair%:*}"
done
need python3-pip python3 -m pip --version
version=$(python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
wanted=$(cat "$(dirname "$0")/../.python-version")
# The comparisons with MLServer and Triton need 3.12.
[ "$version" = "$wanted" ] || [ "$version" = 3.12 ] || { echo "the tests need Python $wanted as python3, which is $version here" >&2; exit 1; }
need "libpython$version" python3 -c "
import ctypes, os, sysconfig
name = 'libpython$version.so.1.0'
os.path.exists(os.path.join(sysconfig.get_config_var('LIBDIR') or '', name)) or ctypes.CDLL(name)"
if [ -n "$missing" ]; then
    echo "the tests need programs that are not installed; on Debian: apt-get install$missing" >&2
    exit 1
fi

if ! cargo fmt --version >/dev/null 2>&1 || ! clippy-driver --version >/dev/null 2>&1; then
    rustup component add clippy rustfmt ||
        { echo "clippy and rustfmt are needed, and rustup could not install them" >&2; exit 1; }
    # What was compiled without clippy has not been linted.
    cargo clean --workspace
fi
