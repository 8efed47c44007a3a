name: Set up Java
description: Installs the versions of Java and Maven that the repository requires.

runs:
  using: composite
  steps:
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - name: Install Maven
      shell: bash
      env:
        VERSION: 3.10.3
      run: |
        releases=https://archive.apache.org/dist/maven/maven-3
        curl --fail --silent --show-error "$releases/$VERSION/binaries/apache-maven-$VERSION-bin.tar.gz" |
            tar -xz -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
