//go:build linux

package vm

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"path"
	"slices"
)

// writeInitramfs writes a cpio (newc) archive of executables; content maps guest
// paths to host paths. It is uncompressed because decompression is slow under
// emulation.
func writeInitramfs(file string, content map[string]string) (err error) {
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	defer func() {
		closeErr := f.Close()
		if err == nil {
			err = closeErr
		}
	}()
	a := &archive{w: bufio.NewWriter(f)}
	names := make([]string, 0, len(content))
	for name := range content {
		names = append(names, name)
	}
	slices.Sort(names)
	created := make(map[string]bool)
	for _, name := range names {
		if dir := path.Dir(name); dir != "." && !created[dir] {
			created[dir] = true
			if err := a.add(dir, 0o040755, 0, nil); err != nil {
				return err
			}
		}
		if err := a.addFile(name, content[name]); err != nil {
			return err
		}
	}
	if err := a.add("TRAILER!!!", 0, 0, nil); err != nil {
		return err
	}
	return a.w.Flush()
}

type archive struct {
	w      *bufio.Writer
	inode  int
	offset int64
}

func (a *archive) addFile(name, from string) error {
	f, err := os.Open(from)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	return a.add(name, 0o100755, info.Size(), f)
}

func (a *archive) add(name string, mode int, size int64, content io.Reader) error {
	a.inode++
	// Fields: inode, mode, uid, gid, nlink, mtime, size, dev (2), rdev (2), name
	// length, checksum.
	n, err := fmt.Fprintf(a.w, "070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%s\x00",
		a.inode, mode, 0, 0, 1, 0, size, 0, 0, 0, 0, len(name)+1, 0, name)
	a.offset += int64(n)
	if err != nil {
		return err
	}
	if err := a.pad(); err != nil || content == nil {
		return err
	}
	copied, err := io.Copy(a.w, content)
	a.offset += copied
	if err == nil && copied != size {
		err = fmt.Errorf("%s changed while it was read", name)
	}
	if err != nil {
		return err
	}
	return a.pad()
}

// pad aligns the archive to four bytes.
func (a *archive) pad() error {
	n := (4 - a.offset%4) % 4
	a.offset += n
	_, err := a.w.Write(make([]byte, n))
	return err
}
