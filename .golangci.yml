version: "2"
run:
  build-tags: [e2e]
linters:
  default: none
  enable: [errcheck, errorlint, gocognit, govet, ineffassign, lll, revive, staticcheck, unused]
  settings:
    # The most complex function of internal/actor, tunnel/flow and node/traffic/takeover has 15.
    gocognit:
      min-complexity: 15
    lll:
      line-length: 140
      tab-width: 4
  exclusions:
    # Permits unchecked Close, Flush, Remove and Print calls.
    presets: [std-error-handling]
    rules:
      # Tests assert exact errors, drain with empty loops, and take t first.
      - path: _test\.go$
        linters: [errorlint]
      - path: _test\.go$
        text: "^(empty-block|context-as-argument):"
      # A test's loops and subtests nest, although it reads from top to bottom.
      - path: _test\.go$
        linters: [gocognit]
      # A table of cases reads best with one case to a line, so tests may have 160 columns.
      - path: _test\.go$
        linters: [lll]
        text: "^The line is 1([45][0-9]|60) characters"
      # A struct tag cannot be split.
      - linters: [lll]
        source: '`.*doc:"'
      # A receive that only waits for a goroutine to end.
      - linters: [errcheck]
        text: "^Error return value is not checked$"
        source: '(^\s*|; |case )<-[\w.]+'
      # Min is the minimum, and not minutes.
      - linters: [revive]
        text: 'unit-specific suffix "Min"'
      # Editor refactorings, not defects.
      - linters: [staticcheck]
        text: "^QF1"
formatters:
  enable: [gofumpt]
  settings:
    gofumpt:
      module-path: trivet
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
