package files

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"

	"trivet/internal/sys/fsutil"
)

// markerOf returns the file that leads [RemoveAbandoned] to a directory of the user's choice, or "" if there is no
// cache directory. Unlike a temporary file, it survives a reboot, as the copies do.
func markerOf(dir string) string {
	cache, err := os.UserCacheDir()
	if err != nil {
		return ""
	}
	return filepath.Join(cache, "trivet", "mounts", fmt.Sprintf("%x", sha256.Sum256([]byte(dir))))
}

// openMarkedCopyDir is like [openCopyDir], and lets [RemoveAbandoned] find the directory.
func openMarkedCopyDir(dir string) (*copyDir, error) {
	d, err := openCopyDir(dir)
	if err != nil {
		return nil, err
	}
	if marker := markerOf(d.Path()); marker != "" && fsutil.MkdirPrivate(filepath.Dir(marker)) == nil {
		_ = os.WriteFile(marker, []byte(d.Path()), 0o600) // without it, the directory's next session cleans up
	}
	return d, nil
}

// RemoveAbandoned removes the copies of killed processes. After a failure, the next call tries again.
func RemoveAbandoned() {
	// A journal exists only after its lock was taken.
	journals, _ := filepath.Glob(filepath.Join(os.TempDir(), tempPattern, journalFile))
	for _, journal := range journals {
		dir := filepath.Dir(filepath.Dir(journal))
		if !fsutil.IsOwnDir(dir) {
			continue // root must not act on what others have put here
		}
		if lock, err := fsutil.TryLock(filepath.Join(dir, lockFile)); err == nil {
			_ = lock.Close()
			_ = removeAll(dir)
		}
	}
	if marker := markerOf(""); marker != "" && fsutil.IsOwnDir(filepath.Dir(marker)) {
		removeMarked(filepath.Dir(marker))
	}
}

// removeMarked empties the directories that the files in markers name, unless they are in use.
func removeMarked(markers string) {
	entries, _ := os.ReadDir(markers)
	for _, e := range entries {
		marker := filepath.Join(markers, e.Name())
		dir, _ := os.ReadFile(marker)
		if len(dir) == 0 { // it is being written
			continue
		}
		if !fsutil.IsOwnDir(filepath.Join(string(dir), stateDir)) {
			_ = os.Remove(marker)
		} else if d, err := openCopyDir(string(dir)); err == nil {
			_, _ = d.Close()
		}
	}
}
