# Pushing a tag such as v1.2.3 publishes that version. A manual run builds and checks the packages, and publishes nothing.
# CONTRIBUTING.md has the steps of a release.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
      DEBFULLNAME: ${{ github.repository_owner }}
      DEBEMAIL: ${{ github.repository_owner }}@users.noreply.github.com
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the program against glibc 2.35, the oldest that the packages support
        run: |
          docker run --rm -v "$PWD:/hypha" -w /hypha swift:6.3.1-jammy bash -ec '
            swift build -c release --scratch-path /build
            /build/release/simulate sweep --quick --seeds 10 --no-shrink
            cp /build/release/hypha .'
      - name: Check the tag against the program and the changelog
        if: github.event_name == 'push'
        run: |
          diff <(./hypha --version) <(echo "hypha ${GITHUB_REF_NAME#v}")
          bash Packaging/release-notes.sh "${GITHUB_REF_NAME#v}"
      - name: Build the packages and the image
        run: |
          bash Packaging/build.sh --binary hypha packages
          docker build -t "hypha:$ARCH" --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            -f Packaging/image/Dockerfile packages
          docker save -o "image-$ARCH.tar" "hypha:$ARCH"
      - name: Try the wheel, the Debian package and the image
        run: |
          python3 -m venv .venv
          .venv/bin/pip install packages/*.whl pytest
          (. .venv/bin/activate && cd docs/examples/refund-desk && pytest)
          sudo apt-get install -y ./packages/*.deb
          sudo systemctl start hypha
          hypha health --alive
          docker tag "hypha:$ARCH" hypha
          HYPHA_KEY="$(hypha key new)" docker compose -f Packaging/image/compose.yaml up --wait
      - name: Build the wheel without the program, for all other systems
        if: matrix.arch == 'amd64'
        run: .venv/bin/pip wheel --no-deps --wheel-dir packages ./Clients/python
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: packages/
          if-no-files-found: error
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.arch }}
          path: image-${{ matrix.arch }}.tar
          if-no-files-found: error

  # Each destination has its own job, so that a failed one can be repeated alone.
  pypi:
    if: github.event_name == 'push'
    needs: [test, build]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with: {pattern: packages-*, merge-multiple: true, path: packages}
      - run: mkdir dist && mv packages/*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  image:
    if: github.event_name == 'push'
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v7
        with: {pattern: image-*, merge-multiple: true}
      # There is no tag `latest`, because an upgrade must not skip a version.
      - name: Push one image for both architectures
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          for arch in amd64 arm64; do
            docker load -i "image-$arch.tar"
            docker tag "hypha:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"

  github:
    needs: [pypi, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with: {pattern: packages-*, merge-multiple: true, path: packages}
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd packages && sha256sum hypha* >SHA256SUMS)
          files="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
          bash Packaging/release-notes.sh "${GITHUB_REF_NAME#v}" | sed "s|](docs/|]($files/docs/|g" >notes.md
          echo "[All changes]($files/CHANGELOG.md)" >>notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Hypha ${GITHUB_REF_NAME#v}" --notes-file notes.md packages/*
