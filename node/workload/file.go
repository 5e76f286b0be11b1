//go:build linux

package workload

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
	"trivet/internal/timing/tick"
)

// pollInterval is how often the file is checked for changes.
const pollInterval = time.Second

// maxFileBytes keeps a mistaken path to a huge file from exhausting memory.
const maxFileBytes = 16 << 20

// A Source provides the node's workloads.
type Source interface {
	// Get returns the current set and a channel that is closed when it is replaced.
	Get() (*Set, <-chan struct{})
}

// A Watcher is a Source that is updated by a background loop.
type Watcher interface {
	Source
	// Run watches for changes until ctx is done. It may be called again after it has returned or panicked.
	Run(ctx context.Context)
	// Reload requests an immediate refresh. It does not block.
	Reload()
}

// File is a Watcher backed by a YAML file. If the file becomes invalid, File logs
// the error and keeps the last valid set.
type File struct {
	path, node string
	logger     *slog.Logger
	reload     chan struct{}
	rejected   atomic.Uint64
	invalid    atomic.Bool
	latest     *Latest
	// stamp identifies the version last read, and is nil if it was missing. Run owns it.
	stamp fs.FileInfo
}

// Open reads the named node's workload file. The error lists every problem in the
// file.
func Open(path, node string, logger *slog.Logger) (*File, error) {
	f := &File{
		path: path, node: node, logger: logger,
		reload: make(chan struct{}, 1),
	}
	st, err := os.Stat(path)
	if err != nil {
		return nil, fileError(path, err)
	}
	set, err := f.read()
	if err != nil {
		return nil, err
	}
	f.latest, f.stamp = NewLatest(set.refresh()), st
	return f, nil
}

// Get implements Source.
func (f *File) Get() (*Set, <-chan struct{}) { return f.latest.Get() }

// Reload makes Run reread the file even if it is unchanged. It does not block.
func (f *File) Reload() {
	select {
	case f.reload <- struct{}{}:
	default: // already pending
	}
}

// Rejected returns the number of reloads that failed because the file was invalid.
func (f *File) Rejected() uint64 { return f.rejected.Load() }

// IsInvalid reports whether the latest reload failed, so that [Open] would fail too.
func (f *File) IsInvalid() bool { return f.invalid.Load() }

// Run watches the file until ctx is done.
func (f *File) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.reload:
			f.update(ctx, true)
		case <-tick.After(pollInterval):
			f.update(ctx, false)
		}
	}
}

// update rereads the file if it changed or force is set, and checks the pods'
// processes and network namespaces.
func (f *File) update(ctx context.Context, force bool) {
	st, err := os.Stat(f.path)
	if isSameVersion(st, f.stamp) && !force {
		// The file is unchanged, or still missing and already reported.
		_, end := actor.Step(ctx, "check the pods") // unlike the rest, this needs no disk
		defer end()
		current, _ := f.latest.Get()
		if next := current.refresh(); next != current {
			f.latest.Put(next)
			f.logger.Info("a pod has stopped or changed its network namespace", "file", f.path)
		}
		return
	}
	var set *Set
	if err == nil {
		set, err = f.read()
	} else {
		err = fileError(f.path, err)
	}
	f.stamp = st
	f.invalid.Store(err != nil)
	if err != nil {
		f.rejected.Add(1)
		// err can quote an environment, which the readers of the log may not see.
		f.logger.Error("invalid or missing workload file; keeping the last valid version", "file", f.path,
			"hint", "run `trivet node --check config` for the cause")
		return
	}
	f.latest.Put(set.refresh())
	f.logger.Info("workload file loaded", "file", f.path, "workloads", len(set.Workloads))
}

func (f *File) read() (*Set, error) {
	data, err := fsutil.ReadText(f.path, maxFileBytes)
	if err != nil {
		return nil, fileError(f.path, err)
	}
	return Parse(f.path, f.node, data)
}

// isSameVersion compares inodes too, which detects a file replaced within one clock tick.
func isSameVersion(a, b fs.FileInfo) bool {
	if a == nil || b == nil {
		return a == b
	}
	return os.SameFile(a, b) && a.Size() == b.Size() && a.ModTime().Equal(b.ModTime())
}

func fileError(path string, err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return errs.Errorf(codes.NotFound, "workload file %s does not exist", path).
			WithHint("create the file, or change workloadsFile in the node configuration")
	}
	return errs.Errorf(codes.FailedPrecondition, "%w", fmt.Errorf("read workload file: %w", err))
}
