# The gate for each push and pull request; the full level each night and on request. The scripts do all the work.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      arguments:
        description: "Arguments of .ci/full, such as `store mesh` or `--long fuzz`; empty for all parts"
        default: ""

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The scripts require their tools and root by themselves. With these, nothing else in the Rust tests is skipped either.
  OUTRIGGER_REQUIRE: namespaces,tun,ipv6,local-address,sock-diag,readable-checkout,advisories,node,npm

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # Debian, root, and the right to create network namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/dashboard/package.json
      - run: .ci/run

  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100.1-bookworm
      # The cluster of the trials mounts overlays in /tmp, which therefore cannot be on the container's own overlay.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0 --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The trials of upgrades build the last release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/dashboard/package.json
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          generate-run-shell: false
      - run: xargs .ci/full <<<"$ARGUMENTS"
        shell: bash
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          # The tools that .ci/full downloads. If one is missing, the run fails instead of skipping its tests.
          OUTRIGGER_REQUIRE: "${{ env.OUTRIGGER_REQUIRE }},actionlint,argocd,book,cloud-provider-kind,consul,docker-compose,\
            docker-registry,helm3,kubelet,nginx-1.25,prometheus-kubernetes,traefik"
