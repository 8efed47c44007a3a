name: Set up the languages
description: Installs the versions of Rust, Python, Go and Node.js that the repository requires.

runs:
  using: composite
  steps:
    - name: Install the toolchain that rust-toolchain.toml names
      shell: bash
      run: rustup toolchain install --no-self-update
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v7
      with:
        node-version: 26
        package-manager-cache: false
