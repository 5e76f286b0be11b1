//go:build !windows

package top

import "os"

func enableSequences(*os.File) bool { return true }
