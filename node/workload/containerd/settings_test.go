//go:build linux

package containerd

import (
	"os"
	"path/filepath"
	"testing"
)

// This test is not parallel, because it replaces usualSockets.
func TestDefaultAddressIsOneThatExists(t *testing.T) {
	dir, before := t.TempDir(), usualSockets
	t.Cleanup(func() { usualSockets = before })
	usualSockets = []string{filepath.Join(dir, "k3s.sock"), filepath.Join(dir, "docker.sock")}
	if err := os.WriteFile(usualSockets[1], nil, 0o600); err != nil {
		t.Fatal(err)
	}
	var s Settings
	s.SetDefaults()
	if s.Address != usualSockets[1] {
		t.Errorf("address = %s, want %s", s.Address, usualSockets[1])
	}
}
