// This file tails CRI container logs into a log tree
//
//	DIR/NAMESPACE_POD_UID/CONTAINER/RESTART.log
//
// and stores the lines under the DN containers.NAMESPACE.POD.CONTAINER.
//
// The directory is polled once per second, and each poll reads at most the last 256
// KiB of a file. A rotated file is read to its end before its replacement.

package logtree

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"trivet/internal/timing/tick"
)

const (
	pollInterval = time.Second
	// maxReadBytes limits the data read from one file per poll.
	maxReadBytes = 256 << 10
	// maxFiles limits the number of open files. A node has a few hundred containers.
	maxFiles = 2048
)

// PodSource tails a CRI log directory.
type PodSource struct {
	dir   string
	files map[string]*file // by path
}

// NewPodSource returns a PodSource for dir, usually /var/log/pods.
func NewPodSource(dir string) *PodSource { return &PodSource{dir: dir} }

// Run appends log lines to tree until ctx is done. It fails if the directory does
// not exist.
func (s *PodSource) Run(ctx context.Context, tree *Tree) error {
	s.files = make(map[string]*file)
	defer func() {
		for _, f := range s.files {
			f.f.Close()
		}
	}()
	for {
		if err := s.poll(tree); err != nil {
			return err
		}
		if tick.Wait(ctx, pollInterval) != nil {
			return nil
		}
	}
}

// poll reads new data from all log files.
func (s *PodSource) poll(tree *Tree) error {
	if _, err := os.Stat(s.dir); err != nil {
		return fmt.Errorf("read container logs: %w", err)
	}
	paths, err := filepath.Glob(filepath.Join(s.dir, "*", "*", "*.log"))
	if err != nil {
		return fmt.Errorf("read container logs: %w", err)
	}
	present := make(map[string]bool, len(paths))
	for _, path := range paths {
		present[path] = true
		if err := s.pollFile(tree, path); err != nil {
			return err
		}
	}
	for path, f := range s.files {
		if !present[path] {
			s.closeFile(tree, path, f)
		}
	}
	return nil
}

// pollFile reads new data from one log file. It opens a new or rotated file if there is room.
func (s *PodSource) pollFile(tree *Tree, path string) error {
	if f := s.files[path]; f != nil && f.isRotated(path) {
		s.closeFile(tree, path, f)
	}
	if s.files[path] == nil && len(s.files) < maxFiles {
		f, err := open(s.dir, path)
		if errors.Is(err, fs.ErrNotExist) {
			return nil // removed since Glob
		}
		if err != nil {
			return err
		}
		s.files[path] = f
	}
	if f := s.files[path]; f != nil {
		f.read(tree)
	}
	return nil
}

// closeFile reads the rest of f, which was opened at path, and forgets it.
func (s *PodSource) closeFile(tree *Tree, path string, f *file) {
	f.read(tree)
	f.f.Close()
	delete(s.files, path)
}

// file is an open log file.
type file struct {
	f      *os.File
	dn     string
	offset int64       // position of the next read
	rest   string      // unterminated last line of the file
	line   partialLine // container line being assembled from partial records
}

// partialLine holds a bounded prefix of a line and the line's full length.
type partialLine struct {
	start  string
	length int
}

func (t *partialLine) add(part string) {
	t.length += len(part)
	// Copy the prefix, so that the larger read buffer can be freed.
	t.start += strings.Clone(part[:min(len(part), max(0, 2*MaxRaw-len(t.start)))])
}

func open(dir, path string) (*file, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fmt.Errorf("read container logs: %w", err)
	}
	return &file{f: f, dn: fileDN(dir, path)}, nil
}

// fileDN returns the DN for a log file.
func fileDN(dir, path string) string {
	rel := strings.TrimPrefix(strings.TrimPrefix(path, filepath.Clean(dir)), string(filepath.Separator))
	pod, rest, _ := strings.Cut(rel, string(filepath.Separator))
	container, _, _ := strings.Cut(rest, string(filepath.Separator))
	namespace, pod, _ := strings.Cut(pod, "_")
	pod, _, _ = strings.Cut(pod, "_")
	return JoinDN("containers", namespace, pod, container)
}

// isRotated reports whether path now refers to a different file.
func (f *file) isRotated(path string) bool {
	current, err := os.Stat(path)
	if err != nil {
		return false
	}
	opened, err := f.f.Stat()
	return err == nil && !os.SameFile(current, opened)
}

// read appends the file's new lines to tree. After an error, the next poll retries.
func (f *file) read(tree *Tree) {
	st, err := f.f.Stat()
	if err != nil {
		return
	}
	size := st.Size()
	if size < f.offset { // truncated
		f.offset, f.rest, f.line = 0, "", partialLine{}
	}
	skip := size-f.offset > maxReadBytes
	if skip {
		if f.offset > 0 {
			tree.Append(Raw(f.dn, fmt.Sprintf("%d bytes missed: log rate too high", size-maxReadBytes-f.offset), 0))
		}
		f.offset, f.rest, f.line = size-maxReadBytes, "", partialLine{}
	}
	data, err := io.ReadAll(io.NewSectionReader(f.f, f.offset, size-f.offset))
	if err != nil {
		return
	}
	f.offset += int64(len(data))
	lines := strings.Split(f.rest+string(data), "\n")
	f.rest, lines = strings.Clone(lines[len(lines)-1]), lines[:len(lines)-1]
	if skip && len(lines) > 0 {
		lines = lines[1:] // the first line is incomplete
	}
	if len(f.rest) > maxReadBytes { // too long for a CRI record
		lines, f.rest = append(lines, f.rest), ""
	}
	for _, l := range lines {
		f.parseRecord(l, tree)
	}
}

// parseRecord handles one CRI record, "TIME STREAM TAG TEXT", where tag P marks a
// partial line. Other input is stored verbatim.
func (f *file) parseRecord(line string, tree *Tree) {
	fields := strings.SplitN(line, " ", 4)
	isCRI := len(fields) == 4 && (fields[1] == "stdout" || fields[1] == "stderr")
	if !isCRI {
		tree.Append(Raw(f.dn, line, len(line)))
		return
	}
	f.line.add(fields[3])
	if strings.HasPrefix(fields[2], "P") {
		return
	}
	tree.Append(Raw(f.dn, f.line.start, f.line.length))
	f.line = partialLine{}
}
