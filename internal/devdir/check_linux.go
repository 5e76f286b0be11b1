package devdir

import (
	"cmp"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Check returns an error if a user other than this process's and root could have put files in dir, or
// could replace it. dir need not exist.
func Check(dir string) error {
	var top syscall.Stat_t // in a user namespace, the machine's root has another ID
	dir, err := filepath.Abs(dir)
	if err := cmp.Or(err, syscall.Stat("/", &top)); err != nil {
		return err
	}
	if path := findShared(dir, true, &top); path != "" {
		return errs.Errorf(codes.FailedPrecondition, "a cluster's files cannot be under %s, which another user can change", path).
			WithHint("choose a directory that only you can write, or run the command as that directory's owner")
	}
	return nil
}

// findShared returns the element on the way to path that another user can change, or "". isState says
// that path is the state directory itself.
func findShared(path string, isState bool, top *syscall.Stat_t) string {
	for ; path != filepath.Dir(path); path, isState = filepath.Dir(path), false {
		info, err := os.Lstat(path)
		if err != nil {
			continue // it is about to be created
		}
		if isShared(info, isState, top) {
			return path
		}
		// A link of one's own may lead through the directory of another user.
		if shared := findShared(readLink(path), isState, top); shared != "" {
			return shared
		}
	}
	return ""
}

func isShared(info fs.FileInfo, isState bool, top *syscall.Stat_t) bool {
	s, mode := info.Sys().(*syscall.Stat_t), info.Mode()
	if s.Uid != 0 && s.Uid != top.Uid && int(s.Uid) != os.Geteuid() {
		return true
	}
	// Many systems give each user a group of their own, and let it write.
	isOwnGroup := s.Gid == 0 || s.Gid == top.Gid || int(s.Gid) == os.Getegid()
	othersWrite := mode&0o002 != 0 || (mode&0o020 != 0 && !isOwnGroup)
	// In a directory such as /tmp, others can add entries, but not replace ours.
	return info.IsDir() && othersWrite && (isState || mode&fs.ModeSticky == 0)
}

// readLink returns the absolute target of a link, or "/" if path is no link, or one that leads nowhere.
func readLink(path string) string {
	target, linkErr := os.Readlink(path)
	parent, parentErr := filepath.EvalSymlinks(filepath.Dir(path))
	_, loopErr := os.Stat(path)
	switch {
	case cmp.Or(linkErr, parentErr, loopErr) != nil:
		return "/"
	case filepath.IsAbs(target):
		return filepath.Clean(target)
	}
	return filepath.Join(parent, target)
}
