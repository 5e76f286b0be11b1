//go:build linux

package devenv

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"trivet/internal/auth/provision"
	"trivet/internal/devdir"
	"trivet/internal/module/modbundle"
	"trivet/internal/sys/fsutil"
	"trivet/node"
	"trivet/node/debug"
)

const (
	// rootStates has a directory for the nodes of each environment that runs under sudo.
	rootStates = "/var/lib/trivet-dev"
	// ownerFile, in such a directory, has the path of the environment's own directory.
	ownerFile = "owner"
	// publicSuffix turns the name of a private key into that of its public key.
	publicSuffix = ".pub"
)

// rootStatePrefix returns the start of the names of a user's directories in rootStates.
func rootStatePrefix(uid int) string { return fmt.Sprint(uid, "-") }

// openRootState returns the directory for the nodes of the environment that sent req, and a lock on it.
func openRootState(ctx context.Context, req rootRequest) (dir string, lock io.Closer, err error) {
	// A new cluster in the same directory has new credentials, and must not meet the old one's state.
	id := sha256.Sum256(fmt.Append(nil, req.Owner, req.Credentials))
	dir = filepath.Join(rootStates, fmt.Sprintf("%s%x", rootStatePrefix(req.Owner.UID), id[:4]))
	// The user may pass through to the logs, whatever the umask.
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.Chmod(rootStates, 0o755), os.Chmod(dir, 0o755)); err != nil {
		return "", nil, err
	}
	// The node of a run that was killed may still be stopping.
	if lock, err = fsutil.Lock(ctx, filepath.Join(dir, devdir.LockFile)); err != nil {
		return "", nil, err
	}
	removeAbandonedStates(rootStates, req.Owner.UID, req.Owner.Dir)
	return dir, lock, os.WriteFile(filepath.Join(dir, ownerFile), []byte(req.Owner.Dir), 0o600)
}

// removeAbandonedStates removes the states, among a user's, of earlier clusters in the directory current
// and of deleted environments. They hold recorded requests, which the user cannot delete. Other
// users' environments may only seem deleted, because their home directories are not mounted.
func removeAbandonedStates(states string, uid int, current string) {
	files, _ := filepath.Glob(filepath.Join(states, rootStatePrefix(uid)+"*", ownerFile)) // the pattern is valid
	for _, file := range files {
		ownerDir, err := os.ReadFile(file)
		if err != nil || len(ownerDir) == 0 {
			continue
		}
		_, err = os.Lstat(string(ownerDir))
		isAbandoned := string(ownerDir) == current || errors.Is(err, fs.ErrNotExist)
		if dir := filepath.Dir(file); isAbandoned && !devdir.IsRunning(dir) {
			removeExceptAuditLogs(dir)
		}
	}
}

// removeExceptAuditLogs is like [os.RemoveAll], but leaves the audit logs with their directories.
func removeExceptAuditLogs(dir string) {
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		switch {
		case entry.IsDir():
			removeExceptAuditLogs(path)
		case !strings.HasPrefix(entry.Name(), debug.AuditFile):
			_ = os.Remove(path) // a file that remains harms no later cluster
		}
	}
	_ = os.Remove(dir) // fails unless it is empty
}

// saveCredentials keeps the files of an earlier run, which the node may have renewed.
func (e *Env) saveCredentials(req rootRequest) error {
	dir := e.Path(provision.NodesDir, req.Node)
	err := os.MkdirAll(dir, 0o700)
	for name, data := range req.Credentials {
		path := filepath.Join(dir, name)
		if _, statErr := os.Stat(path); statErr != nil {
			err = errors.Join(err, fsutil.WriteFile(path, data, 0o600))
		}
	}
	return err
}

// openModuleKey returns the key with which root approves modules, and creates it if necessary. Any program of
// the user can reach the servers, and a module can read the memory of every process.
func (e *Env) openModuleKey() (ed25519.PrivateKey, error) {
	path := e.Path(devdir.ModuleKeyFile)
	private, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		var public []byte
		if private, public, err = modbundle.NewKey(); err == nil {
			err = errors.Join(fsutil.WriteFile(path+publicSuffix, public, 0o644), fsutil.WriteFile(path, private, 0o600))
		}
	}
	if err != nil {
		return nil, err
	}
	return modbundle.ParsePrivateKey(private)
}

// trustModules sets which modules a node runs.
func (e *Env) trustModules(conf *node.ModulesConfig) {
	if e.user == nil {
		conf.AllowUnsigned = conf.Enabled
	} else {
		conf.Trust, conf.TrustBuiltin = []string{e.Path(devdir.ModuleKeyFile + publicSuffix)}, true
	}
}

// share lets the user of sudo read a log. The user cannot replace it, because the directory is root's.
func (e *Env) share(path string) {
	if e.user != nil {
		_ = os.Chown(path, e.user.UID, e.user.GID) // otherwise reading it takes sudo
	}
}
