# Runs each deep slice on a machine of its own. See "Deep slices" in docs/contributors/testing.md. kubernetes.yml runs
# the Kubernetes tests of the slice `containers`.
name: Deep slices

on:
  schedule:
    - cron: "0 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slice:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        slice:
          - simulation
          - new-seeds
          - planted-bugs
          - fuzz
          - api
          - storage
          - cluster
          - upgrade
          - drill
          - kafka
          - applications
          - foreign
          - clients
          - drivers
          - topologies
          - release
    steps:
      - uses: actions/checkout@v7
        with:
          # The slices `upgrade` and `release` build the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/set-up
      - uses: ./.github/actions/set-up-java
      - name: Install micromamba, with which the tests install MinIO
        uses: mamba-org/setup-micromamba@v2
      # Loop devices, mounts and namespaces need root.
      - name: Run the slice
        run: sudo --preserve-env env "PATH=$PATH" scripts/test deep ${{ matrix.slice }}
