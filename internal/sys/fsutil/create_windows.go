package fsutil

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"
)

// noFollow has no equivalent among the flags of [os.OpenFile].
const noFollow = 0

func isOwn(fs.FileInfo) bool { return true }

// busyTimeout is how long rename waits for other programs to close a file.
const busyTimeout = 2 * time.Second

// PrivateDescriptor returns a security descriptor by which the current user owns an object
// and nobody else has access to it, or to the objects in it.
func PrivateDescriptor() (*windows.SECURITY_DESCRIPTOR, error) {
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	if err != nil {
		return nil, err
	}
	sid := user.User.Sid.String()
	return windows.SecurityDescriptorFromString("O:" + sid + "D:P(A;OICI;FA;;;" + sid + ")")
}

// prepare returns the arguments that create path. Windows ignores modes, so a mode that
// excludes other users becomes an access control list.
func prepare(path string, perm fs.FileMode) (name *uint16, attrs *windows.SecurityAttributes, err error) {
	name, err = windows.UTF16PtrFromString(path)
	if err != nil || perm&0o077 != 0 {
		return name, nil, err
	}
	attrs = &windows.SecurityAttributes{Length: uint32(unsafe.Sizeof(*attrs))}
	attrs.SecurityDescriptor, err = PrivateDescriptor()
	return name, attrs, err
}

func create(path string, perm fs.FileMode) (*os.File, error) {
	var h windows.Handle
	name, attrs, err := prepare(path, perm)
	if err == nil {
		const share = windows.FILE_SHARE_READ | windows.FILE_SHARE_WRITE
		h, err = windows.CreateFile(name, windows.GENERIC_WRITE, share, attrs, windows.CREATE_NEW, windows.FILE_ATTRIBUTE_NORMAL, 0)
	}
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: path, Err: err}
	}
	return os.NewFile(uintptr(h), path), nil
}

func mkdirPrivate(path string) error {
	name, attrs, err := prepare(path, 0o700)
	if err == nil {
		err = windows.CreateDirectory(name, attrs)
	}
	if err != nil {
		return &fs.PathError{Op: "mkdir", Path: path, Err: err}
	}
	return nil
}

func replace(path string, data []byte, perm fs.FileMode) error {
	f, err := create(filepath.Join(filepath.Dir(path), ".tmp-"+rand.Text()), perm)
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.Write(data)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return rename(f.Name(), path)
}

// rename retries, because Windows does not replace a file that a reader or a virus
// scanner has open.
func rename(oldPath, newPath string) error {
	for start := time.Now(); ; time.Sleep(lockPollInterval) {
		err := os.Rename(oldPath, newPath)
		busy := errors.Is(err, windows.ERROR_ACCESS_DENIED) || errors.Is(err, windows.ERROR_SHARING_VIOLATION)
		if !busy || time.Since(start) > busyTimeout {
			return err
		}
	}
}
