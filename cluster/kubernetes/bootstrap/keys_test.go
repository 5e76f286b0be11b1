//go:build linux

package bootstrap

import (
	"testing"
	"testing/synctest"

	"trivet/test/kit/errtest"
)

func TestNoRootUnderAnUnsetClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		if _, err := generateKeys("test"); !errtest.Is(err, "FAILED_PRECONDITION: the clock shows 2000-01-01") {
			t.Errorf("generateKeys() = %v, want a refusal", err)
		}
	})
}
