//go:build linux

package harness

import (
	"strings"
	"testing"

	"trivet/test/kit/bintest"
	"trivet/test/kit/needs"
)

// Main is [bintest.Main]. Packages that use [Binary] must call it from TestMain.
func Main(m *testing.M) int { return bintest.Main(m) }

// Binary returns the path of a static trivet binary with the given build tags, building it
// on first use. Without tags, it returns $TRIVET_BIN if that is set.
func Binary(t testing.TB, tags ...string) string {
	t.Helper()
	needs.Machine(t)
	return bintest.Build(t, bintest.Program{Package: bintest.Trivet, Tags: strings.Join(tags, ","), Static: true})
}

// orBinary returns exe unless that is empty, and builds [Binary] only then.
func orBinary(t testing.TB, exe string) string {
	t.Helper()
	if exe != "" {
		return exe
	}
	return Binary(t)
}
