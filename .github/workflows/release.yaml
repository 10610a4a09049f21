name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

concurrency: release

jobs:
  release:
    # A Debian machine with rustup and the tools that CONTRIBUTING.md lists, on which the runner is
    # root. It keeps the target directory, so running a failed job again resumes the release.
    runs-on: [self-hosted, linux, x64]
    timeout-minutes: 1440
    environment: release
    env:
      CARGO_TARGET_DIR: /var/cache/kontiki/target
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Check that the tag is the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Check that the changelog does not call the version unreleased
        run: grep -m1 '^## ' CHANGELOG.md | grep -v unreleased
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: cargo deny fetch db
      - run: make release
      # A step of its own, so that the key is not on the machine while build scripts and tests run.
      - name: Sign
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          trap 'rm -f "$RUNNER_TEMP/key"' EXIT
          install -m 600 /dev/stdin "$RUNNER_TEMP/key" <<<"$KEY"
          make release STEPS=sign SIGNING_KEY="$RUNNER_TEMP/key"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: ${{ env.CARGO_TARGET_DIR }}/releases/${{ github.sha }}/artifacts
          if-no-files-found: error

  draft:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
