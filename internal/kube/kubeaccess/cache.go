package kubeaccess

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"trivet/internal/sys/fsutil"
)

// cacheLifetime is the age at which entries are deleted. No certificate lasts longer.
const cacheLifetime = 24 * time.Hour

// A cache stores JSON values in private files. It only saves time, so every failure is
// a miss. Any number of processes may share it.
type cache struct{ dir string }

func newCache(getenv func(string) string) cache {
	dir := getenv("XDG_CACHE_HOME")
	if !filepath.IsAbs(dir) {
		if homeDir(getenv) == "" {
			return cache{}
		}
		dir = filepath.Join(homeDir(getenv), ".cache")
	}
	return cache{filepath.Join(dir, "trivet", "kubernetes")}
}

// RemoveExpiredLogins removes the cached logins that have expired.
func RemoveExpiredLogins(getenv func(string) string) {
	fsutil.RemoveOlder(newCache(getenv).dir, cacheLifetime)
}

// path returns the file for key, or "" if the cache is disabled or key is nil.
func (c cache) path(key any) string {
	data, err := json.Marshal(key)
	if err != nil || key == nil || c.dir == "" {
		return ""
	}
	return filepath.Join(c.dir, fmt.Sprintf("%x.json", sha256.Sum256(data)))
}

func (c cache) get(key, value any) bool {
	path := c.path(key)
	if info, err := os.Stat(path); err != nil || !fsutil.IsPrivate(info) {
		return false
	}
	data, err := os.ReadFile(path)
	return err == nil && json.Unmarshal(data, value) == nil
}

// put replaces an entry atomically. Unlike fsutil.WriteFile, it does not wait for the disk.
func (c cache) put(key, value any) {
	path := c.path(key)
	if path == "" || fsutil.MkdirPrivate(c.dir) != nil {
		return
	}
	fsutil.RemoveOlder(c.dir, cacheLifetime) // also for programs that use the SDK
	f, err := os.CreateTemp(c.dir, ".tmp-")  // mode 0600
	if err != nil {
		return
	}
	if errors.Join(json.NewEncoder(f).Encode(value), f.Close()) != nil || os.Rename(f.Name(), path) != nil {
		_ = os.Remove(f.Name())
	}
}
