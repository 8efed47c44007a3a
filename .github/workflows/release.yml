# Publishes the tarball, the Debian package, the wheels, the image and the Helm chart for a tag such as v1.2.3.
# See "Release" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  package:
    runs-on: ubuntu-24.04
    # The binary needs the glibc of the machine that built it, so build on the oldest supported system.
    container: rust:1-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - name: Build the packages
        run: |
          apt-get update && apt-get install -y --no-install-recommends python3 python3-pip python3-venv dpkg-dev
          export MILLRACE_COMMIT=$(echo "$GITHUB_SHA" | cut -c 1-12)
          scripts/package --format tar deb server-wheel wheel --output dist
      - name: Install the Debian package, and compare its version with the tag
        run: |
          apt-get install -y ./dist/millrace_*.deb
          test "v$(millrace --version | cut -d ' ' -f 2)" = "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist

  publish:
    needs: [test, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: dist
      - name: Build the image, and check that it serves and stops cleanly
        run: |
          docker build --tag millrace --build-arg MILLRACE_COMMIT="${GITHUB_SHA::12}" .
          docker run --detach --name millrace --read-only --cap-drop ALL millrace serve --insecure
          docker exec millrace millrace health --wait 60s
          docker exec millrace millrace basin create release-check
          docker stop millrace
          test "$(docker wait millrace)" = 0
      - name: Push the image, and package a chart that uses it
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker tag millrace "$image:${GITHUB_REF_NAME#v}"
          docker push "$image:${GITHUB_REF_NAME#v}"
          sed -i "s|^  repository: millrace$|  repository: $image|" deploy/helm/millrace/values.yaml
          helm lint --strict deploy/helm/millrace
          helm package deploy/helm/millrace --destination dist
      - name: Create a draft release
        working-directory: dist
        run: |
          sha256sum millrace* > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
