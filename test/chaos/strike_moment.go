//go:build linux

package chaos

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/netsim"
)

// A unit measures the progress of an operation from the outside.
type unit int

const (
	inBytes unit = iota
	inPackets
	inFileChanges
	numUnits
)

func (u unit) String() string { return [...]string{"byte", "packet", "file change"}[u] }

// readings has a count for each unit.
type readings [numUnits]int64

// A moment is a point in an operation. The zero value never comes.
type moment struct {
	unit unit
	// at is a count of the unit, and total the count of an operation that was not struck.
	at, total int64
}

func (m moment) String() string { return fmt.Sprintf("%s %d of %d", m.unit, m.at, m.total) }

// pickMoment returns a moment in an operation of the given extent.
func (r *run) pickMoment(op *operation, extent readings) moment {
	u, fraction := unit(r.rnd.IntN(int(numUnits))), r.rnd.Float64()
	if r.rootless || op.offline != nil {
		u = inFileChanges
	}
	if extent[u] == 0 {
		return moment{}
	}
	return moment{u, 1 + int64(fraction*float64(extent[u])), extent[u]}
}

// startMeter counts the cluster's traffic and file changes until stop, and calls reached when the moment comes.
func (r *run) startMeter(m moment, reached func()) (stop func() readings, err error) {
	var counts [numUnits]atomic.Int64
	add := func(u unit, n int64) {
		count := counts[u].Add(n)
		if u == m.unit && count-n < m.at && m.at <= count {
			reached()
		}
	}
	stopFiles, err := watchFiles(r.Dir, func() { add(inFileChanges, 1) })
	if err != nil {
		return nil, err
	}
	stopPackets := r.net.Observe(func(link netsim.Pair, size int) {
		// The callers' traffic is the load, and no part of the operation.
		if link.From != r.callers.Name && link.To != r.callers.Name {
			add(inBytes, int64(size))
			add(inPackets, 1)
		}
	})
	return func() (total readings) {
		stopPackets()
		stopFiles()
		for u := range total {
			total[u] = counts[u].Load()
		}
		return total
	}, nil
}

// A fileWatcher reads the inotify events of a directory tree.
type fileWatcher struct {
	fd   int
	dirs map[int32]string // by watch descriptor
	// lastPath and lastMask describe the previous event.
	lastPath string
	lastMask uint32
}

// watchFiles calls changed for each change below root, except to the logs of processes.
// A series of writes to one file is one change.
func watchFiles(root string, changed func()) (stop func(), err error) {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return nil, fmt.Errorf("watch %s: %w", root, err)
	}
	events, w := os.NewFile(uintptr(fd), "inotify"), &fileWatcher{fd: fd, dirs: map[int32]string{}}
	w.addTree(root)
	var reader sync.WaitGroup
	reader.Go(func() {
		defer events.Close()
		buf := make([]byte, 64<<10)
		for n, err := events.Read(buf); err == nil; n, err = events.Read(buf) {
			w.handle(bytes.NewBuffer(buf[:n]), changed)
		}
	})
	return func() {
		_ = events.SetReadDeadline(time.Now()) // fails only if the reader has ended
		reader.Wait()
	}, nil
}

// addTree ignores errors, because directories come and go. An operation without events fails the check of coverage.
func (w *fileWatcher) addTree(root string) {
	const changes = unix.IN_CREATE | unix.IN_MODIFY | unix.IN_CLOSE_WRITE | unix.IN_MOVE | unix.IN_DELETE
	_ = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() {
			watch, _ := unix.InotifyAddWatch(w.fd, path, changes)
			w.dirs[int32(watch)] = path
		}
		return nil
	})
}

func (w *fileWatcher) handle(events *bytes.Buffer, changed func()) {
	var event unix.InotifyEvent
	for binary.Read(events, binary.NativeEndian, &event) == nil {
		path := filepath.Join(w.dirs[event.Wd], unix.ByteSliceToString(events.Next(int(event.Len))))
		if strings.HasSuffix(path, ".log") || (path == w.lastPath && event.Mask == w.lastMask) {
			continue
		}
		w.lastPath, w.lastMask = path, event.Mask
		changed()
		if event.Mask&unix.IN_ISDIR != 0 {
			w.addTree(path)
		}
	}
}
