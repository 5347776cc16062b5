#!/bin/sh
# Fills dist/ for `make dist`. The tarball has the wheel's own binary, with ONNX Runtime beside it.
#
#   tools/dist.sh WHEEL ONNXRUNTIME_LIBRARY FOLDER_WITH_ONNXRUNTIME_LICENCES
set -eu
wheel=$1 library=$2 licences=$3
version=$(basename "$wheel" | cut -d- -f2)
name=starling-$version-linux-$(uname -m)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

python3 -m zipfile --extract "$wheel" "$work/wheel"
install -D -m 755 "$work"/wheel/*.data/scripts/starling "$work/$name/starling"
install -m 644 "$library" README.md CHANGELOG.md LICENSE NOTICE-THIRD-PARTY.txt deploy/systemd/starling.service "$work/$name"
cat "$licences/LICENSE" "$licences/ThirdPartyNotices.txt" >"$work/$name/NOTICE-ONNXRUNTIME.txt"
git archive HEAD examples | tar --extract --directory "$work/$name"

rm -rf dist
mkdir dist
cp "$wheel" "$work/$name"/NOTICE-* dist
tar --create --gzip --owner 0 --group 0 --sort name --file "dist/$name.tar.gz" --directory "$work" "$name"
cd dist
sha256sum -- * >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" .
ls -l
