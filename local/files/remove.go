package files

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
)

// needsPath reports whether a file system of Windows, such as Wine's, has refused the call
// with which [os.Root.Remove] and [os.RemoveAll] delete. It still deletes by path.
func needsPath(err error) bool {
	const errorInvalidFunction = syscall.Errno(1)
	return runtime.GOOS == "windows" && errors.Is(err, errorInvalidFunction)
}

// remove removes a file or an empty directory of d.
func (d *copyDir) remove(name string) error {
	err := d.root.Remove(name)
	if needsPath(err) { // the name has proved to be inside the root
		return os.Remove(filepath.Join(d.Path(), name))
	}
	return err
}

// removeAll is like [os.RemoveAll].
func removeAll(path string) error {
	err := os.RemoveAll(path)
	if !needsPath(err) {
		return err
	}
	var names []string
	_ = filepath.WalkDir(path, func(name string, _ fs.DirEntry, _ error) error {
		names = append(names, name)
		return nil // the removal fails too
	})
	for _, name := range slices.Backward(names) {
		err = os.Remove(name)
	}
	return err
}
