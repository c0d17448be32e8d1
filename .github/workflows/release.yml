# A version tag makes a release. The scripts do all the work; docs/internals/releasing.md shows how to run them by hand.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}

jobs:
  # This job runs the build scripts of other people's crates, so it may not publish. It uses no cache from other runs.
  package:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    permissions:
      contents: read
    # Debian 12 for its glibc, and the right to mount, which buildah needs.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/package "$GITHUB_REF_NAME"
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.architecture }}
          path: target/packages
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: package
    # It comes with buildah, gh and helm.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      # For the certificate of the signatures. It names this file and the tag, and users check both: keep the file's name.
      id-token: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: sigstore/cosign-installer@v4.1.2
        with:
          # .ci/full tests with the version in this line.
          cosign-release: v3.0.4
      - uses: actions/download-artifact@v7
        with:
          path: target/built
      - run: >-
          build/packages/publish.py push "$GITHUB_REF_NAME" target/built/amd64 target/built/arm64
          --image "ghcr.io/$GITHUB_REPOSITORY" --user "$GITHUB_ACTOR" --github "$GITHUB_REPOSITORY" --keyless
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_PASSWORD: ${{ github.token }}
