//go:build linux

package logstore

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"trivet/internal/health"

	"golang.org/x/sys/unix"
)

// ReserveFile is a file beside the log that holds disk space and no data.
const ReserveFile = "reserve"

const (
	// diskShare is the part of a small disk that the reserve takes, and also the part that
	// the log may gain between snapshots. On a disk of 1 GiB or more, both are maxShare.
	diskShare = 16
	maxShare  = 64 << 20
	// releaseStep is the space that a failed write gets at a time, in bytes. It is small
	// because the process that filled the disk may take any surplus.
	releaseStep = 256 << 10
)

// shareOf returns the size of the reserve on a file system of total bytes. Some network
// file systems report no size.
func shareOf(total uint64) int64 {
	if total == 0 {
		return maxShare
	}
	return int64(min(total/diskShare, maxShare))
}

// Spare returns the bytes of disk that other files may take. It leaves room for the log to grow until its
// next snapshot, and for that snapshot. A file system that reports no size has no limit.
func Spare(disk health.Disk) int64 {
	if disk.Total == 0 {
		return math.MaxInt64
	}
	return max(int64(disk.Free)-2*shareOf(disk.Total), 0)
}

// A reserve is allocated space that the store returns to a full file system, so that the
// commands that repair the cluster can commit. It is safe for concurrent use.
type reserve struct {
	path string
	// inUse is set while the file is smaller than it should be.
	inUse atomic.Bool

	mu   sync.Mutex // serializes changes of the file
	want int64      // guarded by mu
}

func newReserve(dir string) *reserve { return &reserve{path: filepath.Join(dir, ReserveFile)} }

func (r *reserve) size() int64 {
	info, err := os.Stat(r.path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// refill restores the reserve if that leaves as much again free.
func (r *reserve) refill(free, total uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.want = shareOf(total)
	missing := r.want - r.size()
	lacksRoom := missing > 0 && total > 0 && int64(free) < missing+r.want
	if missing > 0 && !lacksRoom {
		f, err := os.OpenFile(r.path, os.O_CREATE|os.O_WRONLY, 0o600)
		if err != nil {
			return err
		}
		defer f.Close()
		// A file system that cannot allocate space in advance has no reserve.
		if err := unix.Fallocate(int(f.Fd()), 0, 0, r.want); err != nil && !errors.Is(err, unix.EOPNOTSUPP) {
			return fmt.Errorf("allocate %s: %w", r.path, err)
		}
	}
	r.inUse.Store(lacksRoom)
	return nil
}

// release frees up to n bytes, but keeps the given fraction of the reserve. It reports
// whether it freed any.
func (r *reserve) release(n int64, keep float64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.inUse.Store(true)
	size := r.size()
	next := max(size-n, int64(keep*float64(r.want)))
	return next < size && os.Truncate(r.path, next) == nil
}

// withReserve calls write, and again with more space for as long as the disk is full and the
// reserve lasts. write must have no effect when it fails.
func (s *Store) withReserve(write func() error) error {
	// Doubling bounds the attempts of a large write.
	for step := int64(releaseStep); ; step *= 2 {
		if err := write(); !isFull(err) || !s.reserve.release(step, 0) {
			return err
		}
	}
}

// MakeRoom frees space for a snapshot if the disk is nearly full. A quarter of the reserve
// stays for the log.
func (s *Store) MakeRoom() {
	if health.MeasureDisk(s.cfg.Dir).IsNearlyFull() {
		s.reserve.release(maxShare, 0.25)
	}
}

// Full reports whether the disk has too little space for the reserve. It performs no I/O.
func (s *Store) Full() bool { return s.reserve.inUse.Load() }
