version: "2"
run:
  build-tags: [integration, recentconsul]
linters:
  default: none
  enable:
    - bodyclose
    - containedctx      # no context.Context in structs
    - contextcheck
    - copyloopvar
    - depguard          # layers that tests/repo/arch cannot see: third parties, single files
    - durationcheck
    - errcheck
    - errorlint         # errors.Is and As, %w
    - exhaustive
    - fatcontext
    - forbidigo
    - gochecknoinits    # no init(): tables, not side effects
    - gosec
    - govet
    - ineffassign
    - intrange
    - misspell
    - modernize
    - nilerr
    - noctx
    - nolintlint
    - revive
    - sloglint
    - spancheck
    - staticcheck
    - testpackage       # tests in package x_test
    - thelper
    - tparallel
    - unconvert
    - unparam
    - unused
    - usetesting
  settings:
    modernize:
      disable:
        - embedlit # naming an embedded struct in a literal shows where its fields belong
    # A pattern starts at this file's folder. `**/catalog/**/*.go` would miss
    # the files directly in catalog/; `catalog/**` does not.
    depguard:
      rules:
        replaced:
          list-mode: lax
          files: ["$all"]
          deny:
            - { pkg: "log$", desc: "use the *slog.Logger you were given" }
            - { pkg: "math/rand$", desc: "use math/rand/v2" }
            - { pkg: "github.com/pkg/errors", desc: "use errors, and fmt.Errorf with %w" }
            - { pkg: "github.com/hashicorp/go-multierror", desc: "use errors.Join" }
            - { pkg: "gopkg.in/yaml", desc: "use go.yaml.in/yaml/v3" }
        vocabulary:
          list-mode: strict
          files:
            - "${config-path}/catalog/**"
            - "${config-path}/intentions/**"
            - "${config-path}/ca/spiffe/**"
            - "!${config-path}/catalog/manifest/**"
            - "!$test"
          allow:
            - "$gostd"
            - "github.com/meshd/meshd/catalog"
            - "github.com/meshd/meshd/intentions"
            - "github.com/meshd/meshd/ca/spiffe"
            - "github.com/meshd/meshd/internal"
          deny:
            - { pkg: "github.com/meshd/meshd/catalog/manifest", desc: "the nouns do not know the files that they are read from" }
        manifest:
          list-mode: strict
          files: ["${config-path}/catalog/manifest/**", "!$test"]
          allow:
            - "$gostd"
            - "github.com/meshd/meshd/catalog"
            - "github.com/meshd/meshd/internal"
            - "github.com/hashicorp/hcl/v2"
            - "github.com/zclconf/go-cty"
            - "go.yaml.in/yaml/v3"
        authority:
          list-mode: lax
          files: ["${config-path}/ca/*.go", "!$test"]
          deny:
            - { pkg: "github.com/smallstep", desc: "only the authorities in ca's children know smallstep" }
            - { pkg: "go.step.sm", desc: "only the authorities in ca's children know smallstep" }
        dataplane:
          list-mode: lax
          files: ["${config-path}/proxy/**", "${config-path}/cmd/mesh-proxy/**", "${config-path}/cmd/meshproxy/**", "!${config-path}/proxy/xds/**", "!$test"]
          deny:
            - { pkg: "google.golang.org/grpc", desc: "mesh-proxy speaks to no server; it is small" }
            - { pkg: "github.com/hashicorp/raft", desc: "mesh-proxy links no storage" }
            - { pkg: "github.com/hashicorp/consul", desc: "mesh-proxy links no storage" }
            - { pkg: "go.etcd.io", desc: "mesh-proxy links no storage" }
            - { pkg: "github.com/smallstep", desc: "mesh-proxy signs nothing" }
            - { pkg: "go.step.sm", desc: "mesh-proxy signs nothing" }
            - { pkg: "github.com/hashicorp/hcl", desc: "mesh-proxy is configured by flags and its plan" }
            - { pkg: "go.yaml.in/yaml", desc: "mesh-proxy is configured by flags and its plan" }
            - { pkg: "github.com/spf13/cobra", desc: "mesh-proxy uses package flag" }
        datapath:
          list-mode: lax
          files: ["${config-path}/proxy/**", "${config-path}/cmd/mesh-proxy/**", "${config-path}/cmd/meshproxy/**", "!**/metrics*.go", "!${config-path}/proxy/xds/**", "!$test"]
          deny:
            - { pkg: "net/http", desc: "the data path has its own codecs; only metrics*.go serves with net/http" }
        production:
          list-mode: lax
          files: ["!$test", "!**/storetest/*.go", "!**/catest/*.go", "!**/flagtest/*.go", "!${config-path}/tests/**"]
          deny:
            - { pkg: "testing", desc: "production code must not link testing" }
            - { pkg: "github.com/google/go-cmp", desc: "production code must not link a test library" }
    errcheck:
      check-type-assertions: true
    exhaustive:
      default-signifies-exhaustive: true
    forbidigo:
      forbid:
        - { pattern: '^fmt\.Print(f|ln)?$', msg: "only cmd/ prints" }
        - { pattern: '^os\.Exit$', msg: "only main exits" }
        - { pattern: '^time\.Sleep$', msg: "wait on something; in tests use testing/synctest" }
        - { pattern: '^slog\.(Default|Info|Warn|Error|Debug)$', msg: "use the logger you were given" }
    govet:
      enable-all: true
      disable: [fieldalignment, shadow]
    nolintlint:
      require-explanation: true
      require-specific: true
      allow-unused: false
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: context-as-argument
        - name: error-naming
        - name: early-return
        - name: var-naming
          arguments: [[], [], [{ extra-bad-package-names: [helpers, core, base] }]]
    sloglint:
      attr-only: true
      context: scope
      static-msg: true
      key-naming-case: snake
    staticcheck:
      checks: [all, -ST1000, -QF1008]
  exclusions:
    generated: strict
    rules:
      - { path: '^(cmd|tests/bench)/', linters: [forbidigo], text: "only (cmd/ prints|main exits)" }
      # Tests sleep to pace load, time a fault or advance a fake clock.
      - { path: '(_test\.go$|^tests/)', linters: [forbidigo], text: 'time\.Sleep' }
      - { path: '(_test\.go|^tests/.*\.go)$', linters: [gosec, noctx] }
      - { source: 'sim\.Run\(|simulate\(t, func', linters: [thelper] } # its callback is the test's body
      - { path: '^agent/capture/standby\.go$', linters: [staticcheck], text: SA4023 } # outside Linux, its stubs always fail
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
formatters:
  enable: [gofumpt, gci]
  settings:
    gofumpt: { module-path: github.com/meshd/meshd }
    gci:
      sections: [standard, default, "prefix(github.com/meshd/meshd)"]
