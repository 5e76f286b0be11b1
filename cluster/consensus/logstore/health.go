//go:build linux

package logstore

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"trivet/internal/health"
	"trivet/internal/runtime/panics"
)

const (
	// recentTime is how long the latencies stay valid after the last write. An idle log has no new writes to correct them.
	recentTime = 30 * time.Second
	// probeInterval is the time between two probes of the file system.
	probeInterval = 2 * time.Second
)

// A Condition holds the facts about a store's disk.
type Condition struct {
	// Full is as [Store.Full].
	Full bool
	// Err is the error of the latest write to the log.
	Err error
	// Mean and Last are the latencies of recent writes, and Pending is the age of the oldest write in progress.
	Mean, Last, Pending time.Duration
}

// Condition returns the facts about the disk. It performs no I/O.
func (s *Store) Condition() Condition {
	disk := s.probe.Latest()
	c := Condition{Full: s.Full(), Err: s.failed(), Last: disk.Latency, Pending: s.oldestWrite()}
	// Nobody waits for the probe, so it counts only once the disk has clearly stalled.
	if disk.Pending > s.cfg.Stalled {
		c.Pending = max(c.Pending, disk.Pending)
	}
	s.metrics.mu.Lock()
	defer s.metrics.mu.Unlock()
	if time.Since(s.metrics.lastAt) < recentTime {
		c.Mean, c.Last = s.metrics.mean, max(c.Last, s.metrics.last)
	}
	c.Err = cmp.Or(c.Err, s.metrics.lastErr)
	return c
}

// Problems describes the disk's problems, most severe first. It performs no I/O.
func (s *Store) Problems() (problems []health.Check) {
	add := func(level, hint, format string, args ...any) {
		problems = append(problems, health.Check{Name: "disk", Level: level, Message: fmt.Sprintf(format, args...), Hint: hint})
	}
	c, disk, dir := s.Condition(), s.probe.Latest(), s.cfg.Dir
	fullHint := "free up space on the file system of " + dir
	errorHint := fmt.Sprintf("the file system of %s must be mounted and writable; check the kernel log for errors of its disk", dir)
	space := fmt.Sprintf("%d MiB of %d MiB are free on the file system of %s", disk.Free>>20, disk.Total>>20, dir)
	switch {
	case isFull(c.Err):
		add(health.Critical, fullHint, "last log write failed: %v", c.Err)
	case c.Err != nil:
		add(health.Critical, errorHint, "last log write failed: %v", c.Err)
	case disk.Err != nil:
		add(health.Critical, errorHint, "%v", disk.Err)
	}
	switch {
	case c.Pending > s.cfg.Stalled:
		add(health.Critical, errorHint, "the file system of %s has not responded for %s", dir, c.Pending.Round(time.Second))
	case c.Full:
		add(health.Critical, fullHint, "no space left on device: %s, and the log is using its reserve", space)
	case disk.IsNearlyFull():
		add(health.Warning, fullHint, "%s", space)
	}
	// A write that stalls is not yet part of the mean.
	if latency := max(c.Mean, c.Pending); latency > s.cfg.Slow {
		add(health.Warning, "check for other load on the disk; the log needs syncs within a few milliseconds",
			"writes to the log in %s take %s", dir, latency.Round(time.Millisecond))
	}
	return problems
}

// probeDisk probes the disk and maintains the reserve.
func (s *Store) probeDisk() health.Disk {
	probe := health.ProbeDisk
	if s.cfg.NoSync {
		probe = health.MeasureDisk
	}
	disk := probe(s.cfg.Dir)
	if disk.Err == nil {
		disk.Err = s.reserve.refill(disk.Free, disk.Total)
	}
	size, _ := s.backend.size() // it is only informational
	s.logBytes.Store(size)
	return disk
}

// startProbe probes the disk now, and then in the background until stopProbe is called.
func (s *Store) startProbe(probe func() health.Disk) {
	p := &health.DiskProbe{Probe: probe}
	p.Refresh()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer panics.Recover(nil)
		p.Run(ctx, probeInterval)
	}()
	s.probe, s.stopProbe = p, func() {
		cancel()
		select {
		case <-done:
		case <-time.After(closeGrace): // the disk has stalled
		}
	}
}
