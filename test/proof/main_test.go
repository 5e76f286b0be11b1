//go:build e2e

package proof

import (
	"os"
	"testing"

	"trivet/test/kit/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
