//go:build linux

package volumes

import (
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// A user holds the file system credentials of a process. The node can read any file, so
// without them a hostPath volume would reveal more to a client than to the container.
type user struct {
	uid    string
	groups []string
	// privileged is set if permission bits do not restrict reading.
	privileged bool
}

// readUser returns the user of the process with the directory proc.
func readUser(proc string) (user, error) {
	status, err := os.ReadFile(proc + "/status")
	var u user
	for line := range strings.Lines(string(status)) {
		key, rest, _ := strings.Cut(line, ":")
		values := strings.Fields(rest)
		if len(values) == 0 {
			continue
		}
		last := values[len(values)-1] // the file system ID follows the real, effective and saved ones
		switch key {
		case "Uid":
			u.uid = last
		case "Gid":
			u.groups = append(u.groups, last)
		case "Groups":
			u.groups = append(u.groups, values...)
		case "CapEff":
			caps, _ := strconv.ParseUint(last, 16, 64) // none if malformed
			u.privileged = caps&(1<<unix.CAP_DAC_OVERRIDE|1<<unix.CAP_DAC_READ_SEARCH) != 0 && sharesUserNamespace(proc)
		}
	}
	return u, err
}

func sharesUserNamespace(proc string) bool {
	// Both are empty on a kernel without user namespaces.
	theirs, _ := os.Readlink(proc + "/ns/user")
	ours, _ := os.Readlink("/proc/self/ns/user")
	return theirs == ours
}

// may reports whether the mode of f grants access, which is R_OK or X_OK.
func (u user) may(f *ref, access uint16) bool {
	switch {
	case u.privileged:
		return true
	case u.uid == strconv.FormatUint(uint64(f.stat.Uid), 10):
		access <<= 6
	case slices.Contains(u.groups, strconv.FormatUint(uint64(f.stat.Gid), 10)):
		access <<= 3
	}
	return f.stat.Mode&access != 0
}
