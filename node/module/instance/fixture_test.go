//go:build linux

package instance

import (
	_ "embed"
	"testing"

	"go.uber.org/goleak"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
