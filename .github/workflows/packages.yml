# Builds the packages and tries each on its own system. A tag's run then attaches them to a draft release.
name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux-x86_64, runner: ubuntu-24.04 }
          - { platform: linux-aarch64, runner: ubuntu-24.04-arm }
          - { platform: macos-aarch64, runner: macos-15 }
          # Cross-compiled, so that it is the same build that the tests under Wine run.
          - { platform: windows-x86_64, runner: ubuntu-24.04 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install -y debhelper libclang-dev
      - run: make packages PLATFORM=${{ matrix.platform }}
      - if: startsWith(matrix.platform, 'linux')
        run: sudo scripts/image.sh
      - run: mkdir artifacts && find target/packages -type f -exec cp {} artifacts \;
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: artifacts
          retention-days: 7

  smoke:
    needs: build
    if: ${{ !cancelled() }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux-x86_64, runner: ubuntu-24.04 }
          - { platform: linux-aarch64, runner: ubuntu-24.04-arm }
          - { platform: macos-aarch64, runner: macos-15 }
          - { platform: windows-x86_64, runner: windows-2025 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: artifacts
      - name: The platform crate
        run: rustup toolchain install 1.95 --profile minimal && cargo +1.95 test --locked -p starling-machine
      - name: The wheel
        run: python -m pip install artifacts/*.whl && python tests/python/smoke.py "$RUNNER_TEMP/smoke"
      - name: The archive
        run: |
          python -c 'import shutil, sys; shutil.unpack_archive(sys.argv[1], "unpacked")' artifacts/starling-[0-9]*
          "$(find unpacked -maxdepth 2 -type f -name 'starling*')" demo --steps 6
      - name: The .deb and the image
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update && sudo apt-get install -y ./artifacts/*.deb
          /usr/bin/starling --version
          docker load --input artifacts/starling-docker.tar
          docker run --rm --init starling demo --steps 6

  release:
    needs: [build, smoke]
    if: startsWith(github.ref, 'refs/tags/')
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: artifacts
      # Both Linux platforms name their images alike.
      - run: |
          mkdir release
          for file in artifacts/*/*; do
            name="$(basename "$file")"
            case "$name" in *.tar) name="${name%.tar}-$(basename "$(dirname "$file")").tar" ;; esac
            mv "$file" "release/$name"
          done
          cd release && sha256sum -- * > ../SHA256SUMS && mv ../SHA256SUMS .
      - run: gh release create "$GITHUB_REF_NAME" release/* --repo "$GITHUB_REPOSITORY" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
