//go:build linux

package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/cluster/backup/archive"
	"trivet/internal/health"
	"trivet/internal/sys/fsutil"
	"trivet/internal/timing/retry"
)

const (
	// DefaultRetain is the default number of scheduled snapshots per server.
	DefaultRetain = 7
	// MinInterval is the shortest interval between scheduled snapshots.
	MinInterval = time.Second

	saveTimeout = 10 * time.Minute
	// maxPause bounds the time until a failure is retried or a deleted file is noticed.
	maxPause = time.Minute
)

// A Schedule configures periodic snapshots.
type Schedule struct {
	// Interval is the time between snapshots. Zero disables them.
	Interval time.Duration
	// Retain is the number of snapshots to keep.
	Retain int
	// Dir holds the files. Servers may share it.
	Dir string
}

// Status describes the progress of a [Scheduler].
type Status struct {
	// LastSuccess is the time of the newest complete snapshot, or zero.
	LastSuccess time.Time
	// Err is the current failure, or nil.
	Err error
}

// A Scheduler saves snapshots on one server, whether or not it leads. The file names
// are its only persistent state. It is safe for concurrent use.
type Scheduler struct {
	schedule Schedule
	server   string
	save     func(context.Context, io.Writer) (archive.Meta, error)
	log      *slog.Logger
	reserve  uint64 // bytes

	mu     sync.Mutex
	status Status // guarded by mu
}

// NewScheduler returns a Scheduler that saves snapshots through s.
func NewScheduler(s *Service, schedule Schedule) *Scheduler {
	return &Scheduler{schedule: schedule, server: s.Server.Name, save: s.Save, log: s.Logger, reserve: scheduleReserve}
}

// Run waits until the server is ready and then saves snapshots until ctx is done.
func (s *Scheduler) Run(ctx context.Context, ready func() bool) {
	s.recordResult(time.Now(), nil)
	for !ready() {
		if retry.Sleep(ctx, MinInterval) != nil {
			return
		}
	}
	backoff := retry.Backoff{Min: MinInterval, Max: maxPause}
	for {
		next, err := s.saveIfDue(ctx, time.Now())
		if ctx.Err() != nil {
			return
		}
		s.recordResult(time.Now(), err)
		if err != nil {
			s.log.Error("scheduled snapshot failed", "err", err)
			next = time.Now().Add(backoff.Next())
		} else {
			backoff.Reset()
		}
		if retry.Sleep(ctx, min(time.Until(next), maxPause)) != nil {
			return
		}
	}
}

// listOwn returns this server's snapshots, oldest first. It sets apart the files dated after
// now by a wrong clock, which would suspend the schedule and displace newer snapshots.
func (s *Scheduler) listOwn(now time.Time) (files, misdated []File, err error) {
	all, err := List(s.schedule.Dir)
	for _, f := range all {
		switch {
		case f.Server != s.server:
		case f.CreatedAt.After(now):
			misdated = append(misdated, f)
		default:
			files = append(files, f)
		}
	}
	return files, misdated, err
}

// saveIfDue saves a snapshot if the newest is too old, and returns when the next is due.
func (s *Scheduler) saveIfDue(ctx context.Context, now time.Time) (next time.Time, err error) {
	if err := os.MkdirAll(s.schedule.Dir, 0o700); err != nil {
		return next, err
	}
	files, misdated, err := s.listOwn(now)
	if err != nil {
		return next, err
	}
	if len(files) > 0 {
		next = files[len(files)-1].CreatedAt.Add(s.schedule.Interval)
	}
	if !now.Before(next) {
		var f File
		if f, err = s.writeFile(ctx, now); err == nil {
			files, next = append(files, f), now.Add(s.schedule.Interval)
		}
	}
	// Pruning after a failure too lets a lower Retain free a full disk.
	return next, errors.Join(err, s.prune(slices.Concat(misdated, files)))
}

// writeFile saves a snapshot, which gets its name only when it is durable and verified.
func (s *Scheduler) writeFile(ctx context.Context, now time.Time) (File, error) {
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	// With a fixed name, the next attempt overwrites the remains of a crash.
	temp, err := os.OpenFile(filepath.Join(s.schedule.Dir, "."+s.server+".tmp"), os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return File{}, err
	}
	defer discard(temp)
	meta, err := s.save(ctx, reserveWriter{file: temp, bytes: s.reserve, percent: scheduleReservePercent})
	if err != nil {
		return File{}, err
	}
	if err := temp.Sync(); err != nil {
		return File{}, err
	}
	if _, err := temp.Seek(0, io.SeekStart); err != nil {
		return File{}, err
	}
	if _, err := archive.Open(temp); err != nil {
		return File{}, fmt.Errorf("verify snapshot: %w", err)
	}
	missing := meta.MissingBundles()
	f := File{Server: s.server, CreatedAt: now, Complete: len(missing) == 0}
	f.Path = filepath.Join(s.schedule.Dir, f.name())
	if err := fsutil.Rename(temp.Name(), f.Path); err != nil {
		return File{}, err
	}
	s.log.Info("saved scheduled snapshot", "file", f.Path, "revision", meta.Revision, "missing_bundles", strings.Join(missing, ", "))
	return f, nil
}

// prune deletes the oldest files beyond the limit, except for the newest complete one.
func (s *Scheduler) prune(files []File) (err error) {
	keep := findNewestComplete(files)
	for _, f := range files[:max(0, len(files)-s.schedule.Retain)] {
		if f.Path != keep.Path {
			err = errors.Join(err, os.Remove(f.Path))
		}
	}
	return err
}

func findNewestComplete(files []File) File {
	for _, f := range slices.Backward(files) {
		if f.Complete {
			return f
		}
	}
	return File{}
}

var errIncomplete = errors.New("module bundles are missing")

func (s *Scheduler) recordResult(now time.Time, err error) {
	files, _, _ := s.listOwn(now) // saveIfDue reports the error
	if n := len(files); err == nil && n > 0 && !files[n-1].Complete {
		err = fmt.Errorf("%w from %s", errIncomplete, files[n-1].Path)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.status = Status{LastSuccess: findNewestComplete(files).CreatedAt, Err: err}
}

// Status returns the result of the latest attempt.
func (s *Scheduler) Status() Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status
}

// Check warns if snapshots fail or are overdue.
func (s *Scheduler) Check() health.Check {
	status := s.Status()
	c := health.Check{Name: "snapshots", Level: health.OK, Message: "none saved yet"}
	if last := status.LastSuccess; !last.IsZero() {
		c.Message = "last saved at " + last.Format(time.RFC3339)
		if status.Err == nil && time.Since(last) > s.schedule.Interval+saveTimeout {
			status.Err = errors.New("the next one is overdue")
		}
	}
	if status.Err == nil {
		return c
	}
	c.Level, c.Message = health.Warning, c.Message+"; "+status.Err.Error()
	c.Hint = "the server keeps trying; check the quorum and the space and permissions of " + s.schedule.Dir + ", or lower backups.retain"
	if errors.Is(status.Err, errIncomplete) {
		c.Hint = "upload the bundles with `trivet module push`; the next snapshot includes them"
	}
	return c
}
