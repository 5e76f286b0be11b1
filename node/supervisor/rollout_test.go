//go:build linux

package supervisor

import (
	"testing"

	"trivet/test/kit/errtest"
)

func TestNoTakeoverOfAnotherVersion(t *testing.T) {
	err := header{Version: 9}.checkCompatible(new(DaemonConfig))
	if !errtest.Is(err, "UPGRADE_NEEDS_RESTART: its state has version 9, and this build reads version 1") {
		t.Errorf("checkCompatible() = %v, want both versions", err)
	}
}
