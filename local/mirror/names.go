package mirror

import (
	"bytes"
	"errors"
	"io"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

var (
	errBadName  = errors.New("invalid name on this system")
	errSameName = errors.New("the name differs from another only in case, which this file system ignores")
	errShortcut = errors.New("a shortcut, which Windows would follow as soon as its folder is shown")
)

// nameRules describes the names that a local file system accepts.
type nameRules struct {
	windows bool
	// ignoresCase is usual on Windows and macOS.
	ignoresCase bool
}

// shortcutTypes lists the extensions of files that make Explorer contact a server of their
// choice, with the user's credentials. So does desktop.ini.
var shortcutTypes = []string{".lnk", ".scf", ".library-ms", ".searchconnector-ms"}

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
	if name := strings.ToLower(path.Base(remote)); name == "desktop.ini" || slices.Contains(shortcutTypes, path.Ext(name)) {
		return "", errShortcut
	}
	return local, nil
}

func isControl(r rune) bool { return r < ' ' }

// checkShortcut judges a .url file by its content, because keys such as database.url are common.
func (d *Dir) checkShortcut(name, staged string) error {
	if !d.names.windows || !strings.EqualFold(filepath.Ext(name), ".url") {
		return nil
	}
	f, err := d.root.Open(staged)
	if err != nil {
		return err
	}
	defer f.Close()
	const maxURL = 64 << 10
	data, err := io.ReadAll(io.LimitReader(f, maxURL))
	text := bytes.ToLower(bytes.ReplaceAll(data, []byte{0}, nil)) // it may be UTF-16
	if len(data) == maxURL || bytes.Contains(text, []byte("internetshortcut")) {
		return errShortcut
	}
	return err
}
