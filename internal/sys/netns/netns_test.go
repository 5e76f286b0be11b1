//go:build linux

package netns_test

import (
	"testing"

	"go.uber.org/goleak"

	"trivet/internal/sys/netns"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestOpenRejectsOtherFiles(t *testing.T) {
	for _, path := range []string{"/dev/null", "/proc/self/ns/uts", "/no/such/file"} {
		if h, err := netns.Open(path); err == nil {
			h.Close()
			t.Errorf("Open(%q) succeeded, want an error", path)
		}
	}
}
