name: Nightly

# The checks that take too long for every change. To add one, add a row to tests/suites.txt.
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false # it would contain a stale copy of the corpus
      # Each run continues from the previous run's corpus. Cache entries are immutable, so each needs a new key.
      - uses: actions/cache/restore@v4
        with:
          path: ~/.cache/go-build/fuzz
          key: fuzz-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: fuzz-
      - run: make fuzz FUZZTIME=60s
      - if: always()
        uses: actions/cache/save@v4
        with:
          path: ~/.cache/go-build/fuzz
          key: fuzz-${{ github.run_id }}-${{ github.run_attempt }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-inputs
          path: "**/testdata/fuzz"

  sim:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
      - name: Run 500 new seeds
        run: make sim SEEDS=500 SEED=$((GITHUB_RUN_NUMBER * 500))
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: sim-logs
          path: bin/sim

  # The other versions are Debian packages, which are layered over Debian 12.
  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: golang:1.27-bookworm
      options: --privileged --init --cgroupns=host --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y --no-install-recommends dbus
      - run: make versions

  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      matrix: ${{ steps.table.outputs.matrix }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: table
        run: |
          matrix=$(make nightly-matrix)
          echo "matrix=$matrix" >>"$GITHUB_OUTPUT"

  # One machine for each suite, because timing targets need an idle one.
  suites:
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON(needs.plan.outputs.matrix) }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false # root has its own cache
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Under sudo, rustup has no toolchain, so the PATH gets the toolchain's own directory.
      - name: Install Rust and Maven
        if: startsWith(matrix.arguments, 'interop ') || startsWith(matrix.arguments, 'interop-identity ')
        run: |
          rustup toolchain install 1.100 --profile minimal
          dirname "$(rustup which --toolchain 1.100 cargo)" >>"$GITHUB_PATH"
          cd "$RUNNER_TEMP"
          mvn -B -q dependency:unpack -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory="$PWD"
          echo "$PWD/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
      # The runner's own builds change without notice. Without them, make installs Ubuntu's packages.
      - name: Remove the runner's Ansible and Podman
        run: sudo rm -f /opt/pipx_bin/ansible* /usr/local/bin/podman
      - run: sudo env "PATH=$PATH" make ${{ matrix.arguments }}
