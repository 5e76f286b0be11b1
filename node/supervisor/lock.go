//go:build linux

package supervisor

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

var errInUse = errors.New("in use by another node")

// lockState locks the state directory until the file is closed. It does not use
// fsutil.TryLock, because a takeover passes the descriptor to another process.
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
		return nil, errs.Errorf(codes.FailedPrecondition, "lock state directory %s: %w", dir, errInUse).
			WithHint("stop the other node, or use a different stateDir")
	}
	return nil, fmt.Errorf("lock state directory %s: %w", dir, err)
}

// RunIfUnowned calls f with the state directory locked, unless a node is using it.
func RunIfUnowned(dir string, f func()) {
	if lock, err := lockState(dir); err == nil {
		defer lock.Close()
		f()
	}
}

const (
	// instancesFile, in the state directory, maps instance IDs to generations.
	instancesFile = "instances.json"
	// maxInstances bounds that file. The oldest instances are forgotten.
	maxInstances = 256
)

// registerInstance returns the generation of an instance, which is higher than all
// earlier generations on its first start and stays the same when it restarts. If the generation
// cannot be saved, as on a full disk, it is returned with the error.
func registerInstance(ctx context.Context, dir, id string) (int, error) {
	path := filepath.Join(dir, instancesFile)
	lock, err := fsutil.Lock(ctx, path+".lock")
	if err != nil {
		return 0, err
	}
	defer lock.Close()
	generations := map[string]int{}
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &generations)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return 0, fmt.Errorf("read %s: %w", path, err)
	}
	if g, ok := generations[id]; ok {
		return g, nil
	}
	// Starting from the clock keeps the order even if the file is deleted.
	next := int(time.Now().Unix())
	for _, g := range generations {
		next = max(next, g+1)
	}
	generations[id] = next
	oldest := slices.Sorted(maps.Values(generations))[max(0, len(generations)-maxInstances)]
	maps.DeleteFunc(generations, func(_ string, g int) bool { return g < oldest })
	if data, err = json.Marshal(generations); err != nil {
		return 0, err
	}
	return next, fsutil.WriteFile(path, data, 0o600)
}
