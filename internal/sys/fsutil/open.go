package fsutil

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// OpenRegular opens the regular file name for reading, below a directory that others can write. As
// in an [os.Root], neither name nor a link may lead out of dir. The caller must close the file.
func OpenRegular(dir, name string) (*os.File, error) {
	root, err := os.OpenRoot(dir)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	check := func(info fs.FileInfo, err error) error {
		if err == nil && !info.Mode().IsRegular() {
			return fmt.Errorf("%s is not a regular file", filepath.Join(dir, name))
		}
		return err
	}
	// Merely opening a device can have effects.
	if err := check(root.Stat(name)); err != nil {
		return nil, err
	}
	// Without O_NONBLOCK, a lease or a FIFO that has just replaced the file would block the call.
	f, err := root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	if err := check(f.Stat()); err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}
