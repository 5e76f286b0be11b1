package format

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// FileName is the file that holds, in decimal, the version of a set of files: a directory, an archive
// or a Kubernetes Secret. A set of version 1 has none.
const FileName = "format-version"

// CheckText is like [Check] for a version in decimal, which is empty if none is recorded.
func CheckText(what, text string, supported int) error {
	if text == "" {
		return nil
	}
	found, err := strconv.Atoi(strings.TrimSpace(text))
	if err != nil {
		return fmt.Errorf("%s is damaged: its format version is %.20q", what, text)
	}
	return Check(what, found, supported)
}

// CheckDir is like [Check] for the [FileName] in dir. A directory that is missing or closed
// passes, because the caller has a better error for it.
func CheckDir(dir string, supported int) error {
	path := filepath.Join(dir, FileName)
	if _, err := os.Lstat(path); err != nil {
		return nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return CheckText(dir, string(text), supported)
}
