//go:build e2e

package guest

import (
	"fmt"
	"os"
	"testing"
)

// traceChildEnv makes the test binary trace until it is killed.
const traceChildEnv = "TRIVET_TEST_TRACE"

func TestMain(m *testing.M) {
	if record := os.Getenv(traceChildEnv); record != "" {
		fmt.Fprintln(os.Stderr, traceForever(record))
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// requireVM skips the test outside the virtual machine.
func requireVM(t *testing.T) {
	t.Helper()
	if os.Getenv("TRIVET_VM") == "" {
		t.Skip("SKIP reason: runs in the virtual machine that trivet/test/vm starts")
	}
}
