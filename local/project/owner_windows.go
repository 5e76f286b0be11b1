package project

import (
	"errors"
	"io/fs"
	"slices"
	"strings"

	"golang.org/x/sys/windows"
)

// trustedOwners are the equivalents of root, and the owner of all files on a FAT disk.
var trustedOwners = []windows.WELL_KNOWN_SID_TYPE{windows.WinBuiltinAdministratorsSid, windows.WinLocalSystemSid, windows.WinWorldSid}

// unixUsers is the prefix of the owners on a Unix file server, who cannot be compared with the user.
const unixUsers = "S-1-22-"

// isTrustedOwner reports whether a file belongs to the user or to the system, or its file
// system has no owners. By default, everyone can create files in a directory such as C:\src.
func isTrustedOwner(path string, _ fs.FileInfo) bool {
	descriptor, err := windows.GetNamedSecurityInfo(path, windows.SE_FILE_OBJECT, windows.OWNER_SECURITY_INFORMATION)
	if err != nil {
		return !errors.Is(err, fs.ErrPermission)
	}
	owner, _, _ := descriptor.Owner()
	if owner == nil || slices.ContainsFunc(trustedOwners, owner.IsWellKnown) || strings.HasPrefix(owner.String(), unixUsers) {
		return true
	}
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	return err == nil && owner.Equals(user.User.Sid)
}
