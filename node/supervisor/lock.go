package supervisor

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

var errInUse = errors.New("in use by another node")

// lockState locks the state directory until the file is closed. It does not use
// fsutil.TryLock, because an upgrade must pass the descriptor across exec.
func lockState(dir string) (*os.File, error) {
	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock state directory: %w", err)
	}
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == nil {
		return f, nil
	}
	f.Close()
	if errors.Is(err, unix.EWOULDBLOCK) {
		return nil, errs.New(codes.FailedPrecondition, "STATE_IN_USE", "lock state directory %s: %w", dir, errInUse).
			WithHint("stop the other node, or use a different stateDir")
	}
	return nil, fmt.Errorf("lock state directory %s: %w", dir, err)
}
