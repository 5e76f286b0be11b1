package cli

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

const (
	// DevDir is the default directory of "trivet dev".
	DevDir = ".trivet"
	// DevLockFile is the file in that directory that is locked while the cluster runs.
	DevLockFile = "dev.lock"
)

// CheckDevRunning fails unless a development cluster runs in dir.
func CheckDevRunning(dir string) error {
	path := filepath.Join(dir, DevLockFile)
	_, err := os.Stat(path)
	if err == nil {
		var lock io.Closer
		if lock, err = fsutil.TryLock(path); err == nil {
			lock.Close()
		}
	}
	switch {
	case errors.Is(err, fsutil.ErrLocked):
		return nil
	case err == nil || errors.Is(err, fs.ErrNotExist):
		return errs.Errorf(codes.NotFound, "no cluster is running in %s", dir).
			WithHint("run this command where you started trivet dev, or set --dir")
	}
	return err
}

// hasDevStopped reports whether a development cluster has run in dir, and no longer does.
func hasDevStopped(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, DevLockFile))
	return err == nil && errs.Code(CheckDevRunning(dir)) == codes.NotFound
}

// suggestDev adds a hint to err if the command has found no cluster, and either the selected
// development cluster has stopped or one runs in this directory.
func (a *App) suggestDev(err error) error {
	noCluster := slices.Contains([]string{
		client.ReasonNoContext, client.ReasonNoKubeconfig, client.ReasonNotInstalled,
		client.ReasonKubernetesUnavailable, client.ReasonNoServer,
	}, errs.Reason(err))
	if !noCluster || len(a.ClusterArgs()) > 0 {
		return err
	}
	e := errs.From(err)
	switch config := a.Getenv("TRIVET_CONFIG"); {
	case config == "" && CheckDevRunning(DevDir) == nil:
		e = e.WithHint("to use the development cluster in this directory, first run: source %s/env", DevDir)
	case config != "" && hasDevStopped(filepath.Dir(config)):
		e = e.WithHint("'trivet dev' is no longer running; start it again, or unset TRIVET_CONFIG to use another cluster")
	default:
		return err
	}
	e.Message = err.Error()
	return e
}
