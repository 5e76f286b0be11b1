package chaos_test

import (
	"os"
	"testing"

	"trivet/test/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }
