package devdir

import (
	"cmp"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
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
		if isShared(path, info, isState, top) {
			return path
		}
		// A link of one's own may lead through the directory of another user.
		if shared := findShared(readLink(path), isState, top); shared != "" {
			return shared
		}
	}
	return ""
}

func isShared(path string, info fs.FileInfo, isState bool, top *syscall.Stat_t) bool {
	s, mode := info.Sys().(*syscall.Stat_t), info.Mode()
	if s.Uid != 0 && s.Uid != top.Uid && int(s.Uid) != os.Geteuid() {
		return true
	}
	// With an access control list, the group's bits stand for everyone whom it names.
	_, aclErr := syscall.Getxattr(path, "system.posix_acl_access", nil)
	isOwnGroup := aclErr != nil && (s.Gid == 0 || s.Gid == top.Gid || isPrivateGroup(int(s.Gid)))
	othersWrite := mode&0o002 != 0 || (mode&0o020 != 0 && !isOwnGroup)
	// In a directory such as /tmp, others can add entries, but not replace ours.
	return info.IsDir() && othersWrite && (isState || mode&fs.ModeSticky == 0)
}

// isPrivateGroup reports whether gid is the group that many systems give each user alone, and let write.
func isPrivateGroup(gid int) bool {
	account, userErr := user.LookupId(strconv.Itoa(os.Geteuid()))
	group, groupErr := user.LookupGroupId(strconv.Itoa(gid))
	if userErr != nil || groupErr != nil {
		return gid == os.Geteuid() // an account from a directory service is not found
	}
	return gid == os.Getegid() && group.Name == account.Username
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
