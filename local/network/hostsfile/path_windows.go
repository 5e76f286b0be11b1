package hostsfile

import (
	"cmp"
	"path/filepath"

	"golang.org/x/sys/windows"
)

// Path returns the path of the system's hosts file. No variable affects it.
func Path() string {
	dir, _ := windows.GetSystemDirectory()
	return filepath.Join(cmp.Or(dir, `C:\Windows\System32`), "drivers", "etc", "hosts")
}
