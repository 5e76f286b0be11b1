//go:build e2e

package chaos_test

import (
	"fmt"
	"os"
	"testing"

	"go.uber.org/goleak"

	"trivet/test/kit/harness"
)

func TestMain(m *testing.M) {
	code := harness.Main(m)
	if err := goleak.Find(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}
