name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        target: [check, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # .ci/prepare installs Debian's packages. The tests create namespaces, cgroups and loop devices,
    # and their containerd cannot keep its snapshots on the container's own overlay file system.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host --volume /tmp --volume /var/tmp --volume /dev:/dev
    env:
      KONTIKI_CACHE: /var/cache/kontiki
      CARGO_INCREMENTAL: 0
      CARGO_PROFILE_DEV_DEBUG: 0
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.target }}
          cache-directories: ${{ env.KONTIKI_CACHE }}
      - if: matrix.target == 'test'
        uses: actions/setup-go@v6
        with:
          go-version-file: proto/clients/go/go.mod
          cache-dependency-path: proto/clients/*/go.sum
      - if: matrix.target == 'test'
        run: cargo install --locked cargo-deny --version '~0.19'
      # With CI=true, a test that lacks a program fails. Only `make test` installs those programs.
      - run: CI=${{ matrix.target == 'test' }} make ${{ matrix.target }}
