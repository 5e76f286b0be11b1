package outfile

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"trivet/internal/sys/fsutil"
)

// ownRecords has the records of this process as keys, so that it can update its files without a cache directory.
var ownRecords sync.Map

// Record notes that trivet has written the file at path as it is now. [Write] calls it.
func Record(path string) {
	record, err := describe(path)
	if err != nil {
		return
	}
	ownRecords.Store(record, nil)
	if file, ok := locate(record); ok && fsutil.MkdirPrivate(filepath.Dir(file)) == nil {
		removeOrphans(filepath.Dir(file))
		_ = os.WriteFile(file, []byte(record), 0o600)
	}
}

func isRecorded(path string) bool {
	record, err := describe(path)
	if _, isOwn := ownRecords.Load(record); isOwn || err != nil {
		return isOwn
	}
	file, ok := locate(record)
	stored, _ := os.ReadFile(file)
	return ok && string(stored) == record
}

// describe returns the record for a file: the digest of its content, a space, and its canonical path.
func describe(path string) (string, error) {
	path, err := filepath.Abs(path)
	if err == nil {
		path, err = filepath.EvalSymlinks(path)
	}
	if err != nil {
		return "", err
	}
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	digest := sha256.New()
	_, err = io.Copy(digest, f)
	return fmt.Sprintf("%x %s", digest.Sum(nil), path), err
}

func pathOf(record string) string {
	_, path, _ := strings.Cut(record, " ")
	return path
}

// locate returns the file that stores a record. There is one for each path.
func locate(record string) (file string, ok bool) {
	dir, err := os.UserCacheDir()
	return filepath.Join(dir, "trivet", "written", fmt.Sprintf("%x", sha256.Sum256([]byte(pathOf(record))))), err == nil
}

// removeOrphans removes the records of the files that are gone.
func removeOrphans(dir string) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		record, _ := os.ReadFile(filepath.Join(dir, e.Name()))
		// An empty record is still being written.
		if _, err := os.Lstat(pathOf(string(record))); len(record) > 0 && errors.Is(err, fs.ErrNotExist) {
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}
