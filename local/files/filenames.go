package files

import (
	"errors"
	"path/filepath"
	"strings"
)

var (
	errBadName  = errors.New("invalid name on this system")
	errSameName = errors.New("the name differs from another only in case, which this file system ignores")
)

// nameRules describes the names that a local file system accepts.
type nameRules struct {
	windows bool
	// ignoresCase is usual on Windows and macOS.
	ignoresCase bool
}

// localize returns the relative local name for an absolute path in the container.
func (r nameRules) localize(remote string) (string, error) {
	local, err := filepath.Localize(strings.TrimPrefix(remote, "/"))
	if err != nil || local == "." || len(remote) > maxPath {
		return "", errBadName
	}
	if !r.windows {
		return local, nil
	}
	for name := range strings.SplitSeq(remote, "/") {
		// Windows drops a final dot or space, which would give a file two names.
		if strings.TrimRight(name, ". ") != name || strings.ContainsAny(name, `<>"|?*`) || strings.ContainsFunc(name, isControl) {
			return "", errBadName
		}
	}
	return local, nil
}

func isControl(r rune) bool { return r < ' ' }
