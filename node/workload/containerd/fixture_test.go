//go:build linux

package containerd_test

import (
	"testing"

	"go.uber.org/goleak"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
