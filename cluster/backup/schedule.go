//go:build linux

package backup

import (
	"bufio"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math"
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
	"trivet/internal/timing/tick"
)

const (
	// DefaultInterval is the default time between scheduled snapshots.
	DefaultInterval = 24 * time.Hour
	// DefaultRetain is the default number of scheduled snapshots per server.
	DefaultRetain = 7
	// MinInterval is the shortest interval between scheduled snapshots.
	MinInterval = time.Second

	// diskShare is the part of the server's own disk that the snapshots may take, so that modules find room too.
	diskShare = 4

	// writeBytes is the size of a write, before each of which the disk is measured.
	writeBytes  = 256 << 10
	saveTimeout = 10 * time.Minute
	// keptSuffix ends the name of an earlier cluster's last snapshot.
	keptSuffix = ".kept"
	// maxPause bounds the time until a failure is retried or a deleted file is noticed.
	maxPause = time.Minute
)

// A Schedule configures periodic snapshots.
type Schedule struct {
	// Interval is the time between snapshots. Zero disables them.
	Interval time.Duration
	// Retain is the number of snapshots to keep, if there is room.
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
	// Bytes is the size of this server's snapshots.
	Bytes int64

	checked time.Time
}

// A Scheduler saves snapshots on one server, whether or not it leads. The file names
// are its only persistent state. It is safe for concurrent use.
type Scheduler struct {
	schedule Schedule
	server   string
	save     func(context.Context, io.Writer) (archive.Meta, error)
	lineage  func() string
	log      *slog.Logger
	dataDir  string
	measure  func(dir string) health.Disk

	mu     sync.Mutex
	status Status // guarded by mu
}

// NewScheduler returns a Scheduler that saves snapshots through s.
func NewScheduler(s *Service, schedule Schedule) *Scheduler {
	return &Scheduler{
		schedule: schedule, server: s.Server.Name, save: s.Save, log: s.Logger, dataDir: s.DataDir, measure: health.MeasureDisk,
		lineage: func() string { return s.Machine.Root().Lineage() },
	}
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
		// next may be a date, and a timer does not notice that the machine has slept or its clock has stepped.
		for start := time.Now(); time.Now().Before(next) && time.Since(start) < maxPause; {
			if tick.Wait(ctx, MinInterval) != nil {
				return
			}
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
		if err := s.keepIfForeign(findNewestComplete(files)); err != nil {
			return next, err
		}
	}
	files = slices.Concat(misdated, files)
	dropOldest := func() bool {
		// The newest complete snapshot stays until another has replaced it.
		keep := findNewestComplete(files)
		i := slices.IndexFunc(files, func(f File) bool { return f.Path != keep.Path })
		if i < 0 || os.Remove(files[i].Path) != nil {
			return false
		}
		files = slices.Delete(files, i, i+1)
		return true
	}
	if !now.Before(next) {
		var f File
		if f, err = s.writeFile(ctx, now, dropOldest); err == nil {
			files, next = append(files, f), now.Add(s.schedule.Interval)
		}
	}
	// Pruning after a failure too lets a lower Retain free a full disk.
	return next.Round(0), errors.Join(err, s.prune(files))
}

// keepIfForeign gives f a second name, which is never pruned, if it is a snapshot of another lineage. New servers
// would otherwise displace the last snapshot of the lost ones with their own, empty ones.
func (s *Scheduler) keepIfForeign(f File) error {
	file, err := os.Open(f.Path)
	if err != nil {
		return nil // there is none
	}
	defer file.Close()
	a, err := archive.Open(file)
	if errors.Is(err, archive.ErrDamaged) || (err == nil && a.Snapshot.Root().Lineage() == s.lineage()) {
		return nil
	}
	kept := f.Path + keptSuffix
	if err := os.Link(f.Path, kept); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("keep the snapshot of an earlier cluster: %w", err)
	}
	s.log.Warn("keeping the last snapshot of an earlier cluster until it is deleted by hand", "file", kept)
	return nil
}

// writeFile saves a snapshot, which gets its name only when it is durable and verified.
func (s *Scheduler) writeFile(ctx context.Context, now time.Time, makeRoom func() bool) (File, error) {
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	// With a fixed name, the next attempt overwrites the remains of a crash.
	temp, err := os.OpenFile(filepath.Join(s.schedule.Dir, "."+s.server+".tmp"), os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return File{}, err
	}
	defer discard(temp)
	buffered := bufio.NewWriterSize(spareWriter{file: temp, measure: s.measure, makeRoom: makeRoom}, writeBytes)
	// The default level takes several times the CPU, which the server shares with Raft, to save a little more.
	compressed, _ := gzip.NewWriterLevel(buffered, gzip.BestSpeed) // the level is valid
	meta, err := s.save(ctx, compressed)
	if err := cmp.Or(err, compressed.Close(), buffered.Flush()); err != nil {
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
	f.bytes, _ = temp.Seek(0, io.SeekEnd) // it has just been read to the end
	f.Path = filepath.Join(s.schedule.Dir, f.name())
	if err := fsutil.Rename(temp.Name(), f.Path); err != nil {
		return File{}, err
	}
	s.log.Info("saved scheduled snapshot", "file", f.Path, "revision", meta.Revision, "missing_bundles", strings.Join(missing, ", "))
	return f, nil
}

// prune deletes the oldest files beyond the limits on their number and size, except for the newest
// one and the newest complete one.
func (s *Scheduler) prune(files []File) (err error) {
	maxBytes := int64(math.MaxInt64)
	if total := s.measure(s.schedule.Dir).Total; total > 0 && sharesDisk(s.schedule.Dir, s.dataDir) {
		maxBytes = int64(total / diskShare)
	}
	keep := findNewestComplete(files)
	for i, f := range files[:max(0, len(files)-1)] {
		isSurplus := len(files)-i > s.schedule.Retain || sumBytes(files[i:]) > maxBytes
		if isSurplus && f.Path != keep.Path {
			err = errors.Join(err, os.Remove(f.Path))
		}
	}
	return err
}

func sumBytes(files []File) (bytes int64) {
	for _, f := range files {
		bytes += f.bytes
	}
	return bytes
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
	s.status = Status{LastSuccess: findNewestComplete(files).CreatedAt, Err: err, Bytes: sumBytes(files), checked: time.Now()}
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
		// After a long sleep, the scheduler first needs its turn.
		isIdle := time.Since(status.checked) > maxPause+saveTimeout
		if status.Err == nil && isIdle && time.Since(last) > s.schedule.Interval {
			status.Err = errors.New("the next one is overdue")
		}
	}
	if status.Err == nil {
		return c
	}
	c.Level, c.Message = health.Warning, c.Message+"; "+status.Err.Error()
	c.Hint = "the server keeps trying; check the quorum and the space and permissions of " + s.schedule.Dir
	if errors.Is(status.Err, errIncomplete) {
		c.Hint = "upload the bundles with `trivet module push`; the next snapshot includes them"
	}
	return c
}
