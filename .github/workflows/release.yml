# A tag such as v0.1.0 becomes a draft release with the files of `make dist`, and three images in the repository's
# container registry. Nothing is uploaded to PyPI. The job arm64 adds the same for ARM64.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag is the version in Cargo.toml
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

  test:
    needs: version
    uses: ./.github/workflows/test.yml

  advisories:
    uses: ./.github/workflows/advisories.yml

  dist:
    needs: [test, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Let the tests make user namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Build the wheel and the tarball, and test both
        run: make test-wheel
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md dist/*
        env:
          GH_TOKEN: ${{ github.token }}

  image:
    needs: [test, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
      - name: Build, try and push the images
        env:
          TOKEN: ${{ github.token }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker build --file deploy/Dockerfile --tag "$image" .
          docker build --file deploy/Dockerfile --tag "$image-python" --target python .
          docker build --file deploy/Dockerfile --tag "$image-uv" --target uv .
          docker run --rm "$image" --version
          docker run --rm --entrypoint python "$image-python" -c "import numpy"
          docker run --rm --entrypoint uv "$image-uv" --version
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker push "$image"
          docker push "$image-python"
          docker push "$image-uv"

  # This job has never run, so its failure does not fail the release.
  arm64:
    needs: dist
    continue-on-error: true
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 360
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
      - run: rustup default 1.100
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Let the tests make user namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Build the wheel and the tarball, and test both
        run: make test-wheel
      - name: Add both to the draft, with their own checksums
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum -- *.whl *.tar.gz >SHA256SUMS-arm64
          gh release upload "$GITHUB_REF_NAME" ./*.whl ./*.tar.gz SHA256SUMS-arm64
      - name: Build, try and push the images
        env:
          TOKEN: ${{ github.token }}
        run: |
          echo "$TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for target in base python uv; do
            suffix="-$target"
            image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}${suffix#-base}-arm64"
            docker build --file deploy/Dockerfile --tag "$image" --target "$target" .
            docker run --rm "$image" --version
            docker push "$image"
          done
