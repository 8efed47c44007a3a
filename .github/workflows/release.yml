# Builds a release for a tag such as v1.2.3, and publishes it after a reviewer has approved it. A manual run on a branch
# builds the same files, and publishes nothing. See "Release" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  IMAGE: ghcr.io/${{ github.repository }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Compare the tag with the versions and the changelog
        if: github.ref_type == 'tag'
        run: scripts/release check "$GITHUB_REF_NAME" "github.com/$GITHUB_REPOSITORY"

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  test-arm64:
    needs: check
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - name: Run the quick tier
        run: scripts/test

  server:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # A binary from the runner's own system would need a newer glibc than `scripts/release verify` allows.
    container: python:3.15-bookworm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install the toolchain and the tools
        run: |
          curl --fail --silent --show-error https://sh.rustup.rs | sh -s -- -y --default-toolchain none
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
          "$HOME/.cargo/bin/rustup" toolchain install --no-self-update
          apt-get update
          apt-get install -y --no-install-recommends dpkg-dev
      - name: Build the binary and its packages
        run: MILLRACE_COMMIT=${GITHUB_SHA::12} scripts/package --format tar deb server-wheel sbom --output dist
      - name: Install the Debian package
        run: apt-get install -y ./dist/millrace_*.deb && millrace --version
      - uses: actions/upload-artifact@v7
        with:
          name: part-server-${{ runner.arch }}
          path: dist

  image:
    needs: server
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: part-server-${{ runner.arch }}
          path: dist
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Build the image from the tarball, and test it
        run: scripts/release image dist
      - uses: actions/upload-artifact@v7
        with:
          name: part-image-${{ runner.arch }}
          path: dist/*-image.tar.gz

  assemble:
    needs: image
    # This image has Helm.
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: part-*
          merge-multiple: true
          path: dist
      - uses: ./.github/actions/set-up
      - name: Build the files that do not depend on the architecture
        run: |
          scripts/package --format wheel sdist npm crate console-sbom --output dist
          scripts/release chart dist "$IMAGE"
      - name: Compare the binaries, and write the checksums
        run: scripts/release verify dist
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist

  # Only this job has permission to write. It builds nothing.
  publish:
    if: github.ref_type == 'tag'
    needs: [test, test-arm64, assemble]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      actions: read # The record of the approval
      contents: write # The release, and the tag of the Go module
      packages: write # The image
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: dist
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh auth setup-git
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          scripts/release publish dist "$IMAGE"
