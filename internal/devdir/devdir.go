// Package devdir locates the directory in which "trivet dev" keeps its state.
package devdir

import (
	"os"
	"path/filepath"

	"github.com/gofrs/flock"
)

// Version is the format version of the directory. The servers, the node and the credentials in it have their own.
const Version = 1

// Files in the directory.
const (
	// LockFile is locked while the cluster runs.
	LockFile = "dev.lock"
	// ContextFile has the cluster's contexts.
	ContextFile = "context.yaml"
	// ProxiesFile is a JSON object with the URL of the proxy for each port of localhost that has one.
	ProxiesFile = "proxies.json"
	// RootLink leads to the files of the processes that run as root under sudo.
	RootLink = "root"
	// ModuleKeyFile, behind RootLink, has the key for modules that are not built in. Only root can read it.
	ModuleKeyFile = "module.key"
)

// ModuleKey returns the path of the [ModuleKeyFile] for a cluster's directory.
func ModuleKey(dir string) string { return filepath.Join(dir, RootLink, ModuleKeyFile) }

// Default returns trivet/dev under $XDG_STATE_HOME or ~/.local/state, or "" if neither is known.
func Default(getenv func(string) string) string {
	// The XDG specification ignores relative paths, which would lead into the user's project.
	for _, dir := range []string{getenv("XDG_STATE_HOME"), filepath.Join(getenv("HOME"), ".local", "state")} {
		if filepath.IsAbs(dir) {
			return filepath.Join(dir, "trivet", "dev")
		}
	}
	return ""
}

// Exists reports whether a cluster runs or has run in dir, which may be "".
func Exists(dir string) bool {
	_, err := os.Lstat(filepath.Join(dir, LockFile))
	return dir != "" && err == nil
}

// IsRunning reports whether a cluster runs in dir, which may be "".
func IsRunning(dir string) bool {
	if dir == "" {
		return false
	}
	// A shared lock keeps two commands from taking each other for the cluster.
	lock := flock.New(filepath.Join(dir, LockFile), flock.SetFlag(os.O_RDONLY))
	defer lock.Close()
	isFree, err := lock.TryRLock()
	return err == nil && !isFree
}
