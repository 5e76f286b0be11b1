version: "2"
run:
  build-tags: [e2e]
linters:
  default: none
  enable: [errcheck, errorlint, govet, ineffassign, revive, staticcheck, unused]
  exclusions:
    # Permits unchecked Close, Flush, Remove and Print calls.
    presets: [std-error-handling]
    rules:
      # Tests assert exact errors, drain with empty loops, and take t first.
      - path: _test\.go$
        linters: [errorlint]
      - path: _test\.go$
        text: "^(empty-block|context-as-argument):"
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
