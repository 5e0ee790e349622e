name: Release

# Checks a tagged commit, builds and runs its wheels, and attaches them to a GitHub release.
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  wheels:
    needs: checks
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, processor: x86_64 }
          - { runner: ubuntu-24.04-arm, processor: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.95.0"
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # Only the profile of x86-64 is checked in. `make wheels` fails if that is stale.
      - run: make pgo
        if: matrix.processor != 'x86_64'
      - run: make wheels WHEELS_ARGS="--processor ${{ matrix.processor }}"
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.processor }}
          path: target/wheels/*.whl
          if-no-files-found: error

  release:
    needs: wheels
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          pattern: wheels-*
          merge-multiple: true
          path: dist
      - name: Attach the wheels, with the changelog's section as the notes
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          ls dist/ztransport-"$version"-*.whl # fails if the tag is not the packages' version
          awk -v version="$version" '/^## / { keep = $2 == version; next } keep' CHANGELOG.md >notes.md
          (cd dist && sha256sum -- *.whl >SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "$version" --notes-file notes.md
