package fsutil

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/gofrs/flock"
)

// ErrLocked reports that a lock is already held, possibly by this process.
var ErrLocked = errors.New("already locked")

const lockPollInterval = 5 * time.Millisecond

// TryLock takes an exclusive advisory lock on path, creating the file with mode
// 0600 if necessary. On Unix, path may be a directory, but not a link to a file. The lock lasts until the
// result is closed or the process exits. If the lock is already held, the error
// wraps [ErrLocked].
func TryLock(path string) (io.Closer, error) {
	flag := os.O_RDONLY | os.O_CREATE | noFollow
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		flag = os.O_RDONLY
	}
	lock := flock.New(path, flock.SetFlag(flag))
	ok, err := lock.TryLock()
	if err == nil && !ok {
		err = ErrLocked
	}
	if err != nil {
		return nil, fmt.Errorf("lock %s: %w", path, err)
	}
	return lock, nil
}

// Lock is like [TryLock] but waits for the lock. If ctx is done first, the error
// wraps both [ErrLocked] and ctx.Err().
func Lock(ctx context.Context, path string) (io.Closer, error) {
	for {
		lock, err := TryLock(path)
		if !errors.Is(err, ErrLocked) {
			return lock, err
		}
		select {
		case <-time.After(lockPollInterval):
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", err, ctx.Err())
		}
	}
}
