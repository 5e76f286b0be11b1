//go:build linux

package workload

import (
	"io/fs"
	"syscall"
)

// inode returns a comparable value that detects a file replaced within one clock
// tick.
func inode(st fs.FileInfo) any {
	if sys, ok := st.Sys().(*syscall.Stat_t); ok {
		return sys.Ino
	}
	return nil
}
