package logtree

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"trivet/proto/metropolis/logentry"
)

const (
	// maxReadBytes limits the data read from one file per poll. It is enough for the
	// [DefaultPerDN] lines that the tree keeps, at 500 bytes each.
	maxReadBytes = 4 << 20
	// maxIdlePolls is how long a partial line waits for its end. A program's last words may have none.
	maxIdlePolls = 5
)

// A timedEntry is a raw entry and the time at which its line began, if that is known.
type timedEntry struct {
	entry *logentry.LogEntry
	at    time.Time
}

// file is the log of one run of a container.
type file struct {
	f         *os.File
	dn        string
	offset    int64          // of the next record
	size      int64          // at the last read
	inRecord  bool           // offset is inside a record, whose start was skipped
	idlePolls int            // since the file last grew
	partial   []*partialLine // at most one for each stream, oldest first
}

// partialLine holds a bounded prefix of a line and the line's full length.
type partialLine struct {
	stream string
	at     time.Time
	start  []byte
	length int
}

// poll emits the new lines, and follows a rotation. The kubelet renames the file, and the
// runtime goes on writing to it until it has opened a new one. dir and path are as for [openLog].
func (f *file) poll(dir, path string, emit func(timedEntry)) (isRemoved bool) {
	current, err := os.Stat(path) // first, so that the old file is complete when it is read
	f.idlePolls++
	f.read(emit)
	if err != nil {
		rotated, _ := filepath.Glob(path + "*") // the names of pods have no wildcards
		return errors.Is(err, fs.ErrNotExist) && len(rotated) == 0
	}
	isUnused := current.Mode().IsRegular() && current.Size() == 0
	if opened, err := f.f.Stat(); err != nil || os.SameFile(current, opened) || isUnused {
		return false
	}
	next, err := openLog(dir, path)
	if err != nil {
		return true // the next poll tries it as a new file, and reports a failure
	}
	f.f.Close()
	*f = file{f: next, dn: f.dn, partial: f.partial}
	f.read(emit)
	return false
}

// read emits the lines that the open file has gained. After an error, the next poll retries.
func (f *file) read(emit func(timedEntry)) {
	st, err := f.f.Stat()
	if err != nil || st.Size() == f.size {
		return
	}
	size := st.Size()
	f.idlePolls = 0
	if size < f.size { // truncated
		f.offset, f.inRecord = 0, false
	}
	if excess := size - f.offset - maxReadBytes; excess > 0 {
		f.endLines(emit)
		emit(timedEntry{entry: Raw(f.dn, fmt.Sprintf("%d bytes missed: too much to read at once; see kubectl logs", excess), 0)})
		f.offset, f.inRecord = f.offset+excess, true
	}
	records := bufio.NewReader(io.NewSectionReader(f.f, f.offset, size-f.offset))
	for {
		line, err := records.ReadBytes('\n')
		if errors.Is(err, io.EOF) {
			f.size = size // an unfinished record is read again when the file grows
		}
		if err != nil {
			return
		}
		f.offset += int64(len(line))
		if !f.inRecord {
			f.addRecord(parseRecord(line[:len(line)-1]), emit)
		}
		f.inRecord = false
	}
}

// A record is a line of a log file: a line of a container's output, or a part of one.
type record struct {
	Time      time.Time `json:"time"`
	Stream    string    `json:"stream"`
	Text      string    `json:"log"`
	isPartial bool
}

// parseRecord reads the two formats that the kubelet does: "TIME STREAM TAG TEXT", where tag P
// marks a partial line, and Docker's JSON. Other input becomes the text of a record.
func parseRecord(line []byte) record {
	isStream := func(name string) bool { return name == "stdout" || name == "stderr" }
	if bytes.HasPrefix(line, []byte("{")) {
		var r record
		if err := json.Unmarshal(line, &r); err == nil && isStream(r.Stream) {
			text, isComplete := strings.CutSuffix(r.Text, "\n")
			r.Text, r.isPartial = text, !isComplete
			return r
		}
	}
	fields := strings.SplitN(string(line), " ", 4)
	at, err := time.Parse(time.RFC3339Nano, fields[0])
	if err != nil || len(fields) < 4 || !isStream(fields[1]) {
		return record{Text: string(line)}
	}
	return record{Time: at, Stream: fields[1], Text: fields[3], isPartial: strings.HasPrefix(fields[2], "P")}
}

func (f *file) addRecord(r record, emit func(timedEntry)) {
	i := slices.IndexFunc(f.partial, func(l *partialLine) bool { return l.stream == r.Stream })
	if i < 0 {
		i = len(f.partial)
		f.partial = append(f.partial, &partialLine{stream: strings.Clone(r.Stream), at: r.Time})
	}
	l := f.partial[i]
	l.length += len(r.Text)
	l.start = append(l.start, r.Text[:min(len(r.Text), MaxRaw-len(l.start))]...)
	if !r.isPartial {
		f.endLine(i, emit)
	}
}

func (f *file) endLine(i int, emit func(timedEntry)) {
	l := f.partial[i]
	f.partial = slices.Delete(f.partial, i, i+1)
	emit(timedEntry{Raw(f.dn, string(l.start), l.length), l.at})
}

// endLines emits the partial lines as they are.
func (f *file) endLines(emit func(timedEntry)) {
	for len(f.partial) > 0 {
		f.endLine(0, emit)
	}
}
