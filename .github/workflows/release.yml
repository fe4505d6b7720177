name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  release:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          check-latest: true
          cache: false # a release uses nothing that another run wrote
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make vuln
      - run: sudo tests/testutil/setup/tools.sh package sign
      - id: gpg
        uses: crazy-max/ghaction-import-gpg@v6
        with:
          gpg_private_key: ${{ secrets.GPG_PRIVATE_KEY }}
      - run: make release
        env:
          SIGNING_KEY: ${{ steps.gpg.outputs.fingerprint }}
      - run: make publish
        env:
          GH_TOKEN: ${{ github.token }}
