//go:build unix

package project

import (
	"io/fs"
	"os"
	"syscall"
)

// isTrustedOwner reports whether a file belongs to the user or to root.
func isTrustedOwner(_ string, info fs.FileInfo) bool {
	uid := int(info.Sys().(*syscall.Stat_t).Uid)
	return uid == 0 || uid == os.Geteuid()
}
