//go:build linux

package daemon

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"strconv"
	"syscall"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// sudoUser returns the user for whom sudo runs this process as root.
func sudoUser() (uid, gid int, ok bool) {
	uid, uidErr := strconv.Atoi(os.Getenv("SUDO_UID"))
	gid, gidErr := strconv.Atoi(os.Getenv("SUDO_GID"))
	return uid, gid, os.Geteuid() == 0 && uidErr == nil && gidErr == nil
}

// programName returns the shell words that start this executable again as the same user.
func programName() string {
	path, err := exec.LookPath(os.Args[0]) // sudo has another PATH
	if err != nil {
		path = os.Args[0]
	}
	if _, _, ok := sudoUser(); ok {
		return "sudo " + errs.ShellQuote(path)
	}
	return errs.ShellQuote(path)
}

// makeUserDir creates a private directory unless it exists. Under sudo, a new one belongs to
// the user.
func makeUserDir(dir string) error {
	_, statErr := os.Stat(dir)
	if err := fsutil.MkdirPrivate(dir); err != nil {
		return err
	}
	if uid, gid, ok := sudoUser(); ok && errors.Is(statErr, fs.ErrNotExist) {
		return os.Lchown(dir, uid, gid)
	}
	return nil
}

// returnFiles gives the files in dir to the user of sudo, who can then use the cluster,
// restart it and delete it without sudo. It does nothing unless dir belongs to that user.
func returnFiles(dir string) error {
	uid, gid, ok := sudoUser()
	if !ok {
		return nil
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	if info, err := root.Stat("."); err != nil || int(info.Sys().(*syscall.Stat_t).Uid) != uid {
		return err
	}
	// The CLI refuses a socket directory of another user. This fails while it is in use.
	_ = root.Remove("run")
	return fs.WalkDir(root.FS(), ".", func(path string, _ fs.DirEntry, err error) error {
		if err == nil {
			err = root.Lchown(path, uid, gid)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil // a daemon's temporary file
		}
		return err
	})
}
