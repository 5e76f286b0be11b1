//go:build !linux && !windows

package sockutil

import (
	"context"
	"fmt"
	"net/netip"
	"os/exec"
	"time"
)

const netstatTimeout = 5 * time.Second

// list runs netstat, because the layout of the kernel's table is private on macOS.
func list(network string) ([]netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(context.Background(), netstatTimeout)
	defer cancel()
	table, err := exec.CommandContext(ctx, "/usr/sbin/netstat", "-an", "-p", network).Output()
	if err != nil {
		return nil, fmt.Errorf("run netstat: %w", err)
	}
	return parseNetstat(string(table))
}
