# Runs the Kubernetes guide on kind, with three machines in three zones. See "Deployment tests" in
# docs/contributors/testing.md.
name: Kubernetes

on:
  push:
    branches: [main]
  pull_request:
    paths: [Dockerfile, deploy/helm/**, docs/guides/kubernetes.md, tests/deploy/**, .github/workflows/kubernetes.yml]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  guide:
    # This image has Docker, kind, kubectl and Helm.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      KUBECONFIG: /tmp/kind.kubeconfig
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Build the image
        run: docker build --tag millrace:test .
      - name: Create the cluster
        run: |
          kind create cluster --wait 5m --config - <<'EOF'
          kind: Cluster
          apiVersion: kind.x-k8s.io/v1alpha4
          nodes:
            - role: control-plane
            - {role: worker, labels: {topology.kubernetes.io/zone: zone-1}}
            - {role: worker, labels: {topology.kubernetes.io/zone: zone-2}}
            - {role: worker, labels: {topology.kubernetes.io/zone: zone-3}}
          EOF
          kind load docker-image millrace:test
      - name: Run the guide
        run: |
          python3 -m venv target/venv
          target/venv/bin/pip install --quiet --no-deps --requirement tests/requirements.txt --editable ./tests
          export MILLRACE_BIN=$PWD/target/millrace
          docker cp "$(docker create millrace:test):/usr/local/bin/millrace" "$MILLRACE_BIN"
          # The volumes of kind share one file system, on which a node does not label a replaced drive.
          target/venv/bin/pytest -c tests/pytest.ini tests/deploy/test_kubernetes.py --full \
              --kubernetes-image millrace:test -k "not several_drives"
