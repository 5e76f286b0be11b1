package main

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestFailuresAreListedByRate(t *testing.T) {
	var out strings.Builder
	if err := run(t.Context(), &out, config{count: 2, run: ".*", logs: t.TempDir()}, []string{"./testdata/flaky"}); err == nil {
		t.Error("run() succeeded")
	}
	match := regexp.MustCompile(`^fail 8 runs \S+/flaky

100% \(8 of 8\) \S+/flaky TestAlways
.*\n.*\n.*

50% \(4 of 8\) \S+/flaky TestAloneOnOneCPU
  output: +(.+)
  same order: make stress PKG=\S+/flaky ON=idle-one SEED=(\d+)
  alone: +make stress PKG=\S+/flaky ON=idle-one RUN=TestAloneOnOneCPU COUNT=100
$`).FindStringSubmatch(out.String())
	if match == nil {
		t.Fatalf("unexpected output:\n%s", &out)
	}
	if text, err := os.ReadFile(match[1]); !strings.Contains(string(text), "-test.shuffle "+match[2]) {
		t.Errorf("the log is %q (%v), want the run with the seed %s", text, err, match[2])
	}
}

func TestUnknownTestFails(t *testing.T) {
	cfg := config{count: 1, on: "idle-one", run: "TestPass", logs: t.TempDir()}
	if err := run(t.Context(), t.Output(), cfg, []string{"./testdata/flaky"}); err == nil || err.Error() != `no test matches "TestPass"` {
		t.Errorf("run() = %v, want that no test matches", err)
	}
}

func TestBadOptionIsNamed(t *testing.T) {
	for want, cfg := range map[string]config{"bogus": {count: 1, on: "bogus"}, "`(`": {count: 1, run: "("}, "count is 0": {}} {
		if _, err := newSearch(cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("newSearch(%+v) = %v, want an error with %s", cfg, err, want)
		}
	}
}

func TestFailureAfterUnfinishedLineIsListed(t *testing.T) {
	const output = "progress...--- FAIL: TestA (0.00s)\n    --- FAIL: TestA/sub (0.00s)\n--- FAIL: TestB (0.00s)\n"
	if got := listFailedTests([]byte(output)); !slices.Equal(got, []string{"TestA", "TestB"}) {
		t.Errorf("listFailedTests() = %q, want TestA and TestB", got)
	}
}

func TestCrashIsBlamedOnTheProcess(t *testing.T) {
	if got := listFailedTests([]byte("panic: test timed out after 10m0s\n")); !slices.Equal(got, []string{""}) {
		t.Errorf("listFailedTests() = %q, want one empty name", got)
	}
}
