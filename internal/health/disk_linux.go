package health

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
)

// A disk is nearly full below either limit, the first at most a quarter of it.
const (
	minFreeBytes   = 64 << 20
	minFreePercent = 5
)

// probeFile is the file that a [DiskProbe] rewrites.
const probeFile = ".probe"

// A Disk is the condition of a file system.
type Disk struct {
	// Free and Total are in bytes. Some network file systems report 0 for both.
	Free, Total uint64
	// Err says why the file system cannot be used, if so. A lack of free bytes is no such reason.
	Err error
	// Latency is how long the latest probe took, and Pending is the age of the one in progress, or 0.
	Latency, Pending time.Duration
}

// IsNearlyFull reports whether an operator should free some space.
func (d Disk) IsNearlyFull() bool {
	return d.Free < min(minFreeBytes, d.Total/4) || d.Free*100 < d.Total*minFreePercent
}

// IsFull reports whether less than 1 MiB is free, so that ordinary writes may fail.
func (d Disk) IsFull() bool { return d.Total > 0 && d.Free < 1<<20 }

// MeasureDisk returns the size of the file system of dir. It waits while that stalls.
func MeasureDisk(dir string) Disk {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return Disk{Err: fmt.Errorf("statfs %s: %w", dir, err)}
	}
	d := Disk{Free: fs.Bavail * uint64(fs.Bsize), Total: fs.Blocks * uint64(fs.Bsize)}
	switch {
	case fs.Flags&unix.ST_RDONLY != 0:
		d.Err = fmt.Errorf("the file system of %s is read-only", dir)
	case fs.Files > 0 && fs.Ffree == 0:
		d.Err = fmt.Errorf("the file system of %s has no free inodes", dir)
	}
	return d
}

// ProbeDisk measures the file system of dir, and makes a small durable write to it, because a frozen
// file system still tells its size. It waits while that stalls.
func ProbeDisk(dir string) Disk {
	d := MeasureDisk(dir)
	if d.Err != nil {
		return d
	}
	f, err := os.OpenFile(filepath.Join(dir, probeFile), os.O_CREATE|os.O_WRONLY|unix.O_DSYNC, 0o600)
	if err == nil {
		_, err = f.Write([]byte{0})
		err = errors.Join(err, f.Close())
	}
	if !errors.Is(err, unix.ENOSPC) {
		d.Err = err
	}
	return d
}

// A DiskProbe probes a disk in the background, so that nothing else has to wait for it. It is safe for concurrent use.
type DiskProbe struct {
	// Probe is [ProbeDisk] or a function like it.
	Probe func() Disk

	mu     sync.Mutex
	latest Disk      // guarded by mu
	began  time.Time // guarded by mu; of the probe in progress, or zero
}

// Run probes once per interval until ctx is done. It does not return while the disk stalls.
func (p *DiskProbe) Run(ctx context.Context, interval time.Duration) {
	for tick.Wait(ctx, interval) == nil {
		p.Refresh()
	}
}

// Refresh probes the disk now. Calls must not overlap.
func (p *DiskProbe) Refresh() {
	began := time.Now()
	p.mu.Lock()
	p.began = began
	d := p.latest
	p.mu.Unlock()
	_ = panics.Catch(func() { d = p.Probe() }) // it is reported, and the next probe tries again
	d.Latency = time.Since(began)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.latest, p.began = d, time.Time{}
}

// Latest returns the result of the latest probe. It does not block.
func (p *DiskProbe) Latest() Disk {
	p.mu.Lock()
	defer p.mu.Unlock()
	d := p.latest
	if !p.began.IsZero() {
		d.Pending = time.Since(p.began)
	}
	return d
}
