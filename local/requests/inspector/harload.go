// This file loads the requests of a HAR file, without holding all of their bodies in memory.

package inspector

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"unicode/utf8"

	"trivet/client/capture"
	"trivet/internal/sys/fsutil"
)

const (
	// The content of the requests stays in a file if that, or the content so far, has more than maxHeldBytes.
	maxHeldBytes = 16 << 20
	// A request with at most smallContentBytes is held anyway, because its heads take more.
	smallContentBytes = 1 << 10
)

// FileOptions configure [History.LoadFile].
type FileOptions struct {
	// Header is as for [History.Load]. It supplies masked values, which otherwise come from the history.
	Header capture.Fields
	// Cluster gets a request whose workload has sessions in several clusters.
	Cluster string
	// Position, if it is not 0, selects one request, from 1.
	Position int
	// NeedsContent, if not nil, lets the other requests lack their content until [Request.Whole]. It must go by
	// the request alone, and not by the response.
	NeedsContent func(Detail) bool
	// OnProgress, if not nil, is called with the number of bytes that have been read, and that of all.
	OnProgress func(read, total int64)
}

// LoadFile returns the selected requests of the HAR file in, and the number of all. path only labels it. in must stay
// open while the requests are used.
func (h *History) LoadFile(in io.Reader, path string, o FileOptions) (requests []*Request, count int, err error) {
	l := &fileLoader{history: h, FileOptions: o, path: path}
	l.text, err = openText(in)
	if err == nil {
		err = parseHAR(l.text, l.add)
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read %s: %w", path, err)
	}
	return l.requests, l.count, nil
}

// openText returns the rest of in as UTF-8. It reads that into memory, unless in is a file that needs no conversion.
func openText(in io.Reader) (*io.SectionReader, error) {
	if f, ok := in.(*os.File); ok {
		var first [1]byte
		start, seekErr := f.Seek(0, io.SeekCurrent)
		info, err := f.Stat()
		if seekErr == nil && err == nil && info.Mode().IsRegular() && info.Size() <= maxFileBytes {
			if _, err := f.ReadAt(first[:], start); err == nil && first[0] < utf8.RuneSelf { // no byte order mark
				return io.NewSectionReader(f, start, info.Size()-start), nil
			}
		}
	}
	data, err := io.ReadAll(fsutil.NewTextReader(in, maxFileBytes))
	return io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data))), err
}

// A fileLoader turns the entries of one file into requests.
type fileLoader struct {
	FileOptions
	history *History
	path    string
	text    *io.SectionReader

	requests []*Request
	// count includes the entries that are not selected.
	count        int
	contentBytes int
	memo         maskMemo
}

func (l *fileLoader) add(entry *harEntry, text []byte, offset int64) error {
	l.count++
	if l.OnProgress != nil {
		l.OnProgress(offset, l.text.Size())
	}
	if err := entry.check(); err != nil {
		return fmt.Errorf("request %d: %w", l.count, err)
	}
	if l.Position != 0 && l.Position != l.count {
		return nil
	}
	r, size, err := l.load(entry, fmt.Sprintf("%s#%d", filepath.Base(l.path), l.count), text, offset)
	if err != nil {
		return fmt.Errorf("request %d: %w", l.count, err)
	}
	l.requests, l.contentBytes = append(l.requests, r), l.contentBytes+size
	if l.contentBytes > maxFileBytes {
		return fmt.Errorf("without compression, %w", &fsutil.TooLargeError{LimitBytes: maxFileBytes})
	}
	return nil
}

// load returns the request of an entry, and the size of its content.
func (l *fileLoader) load(entry *harEntry, name string, text []byte, offset int64) (r *Request, size int, err error) {
	mayDrop := l.NeedsContent != nil && l.Position == 0 && max(l.text.Size(), int64(l.contentBytes)) > maxHeldBytes
	responseBytes := len(entry.Response.Content.Text)
	// Only the description tells the size of gRPC messages, which may be compressed.
	entry.skim = mayDrop && responseBytes > smallContentBytes && !isFramed(capture.Fields(entry.Response.Headers))
	entry.memo = &l.memo
	r, err = l.history.loadEntry(*entry, name, l.Header, l.Cluster)
	if err != nil {
		return nil, 0, err
	}
	size = len(r.Request.Content) + len(r.Response.Content)
	if entry.skim {
		size += responseBytes
	}
	switch {
	case mayDrop && size > smallContentBytes && !l.NeedsContent(r.Detail):
		r.dropContent(&storedEntry{loader: l, offset: offset, size: len(text), checksum: crc32.ChecksumIEEE(text)})
	case entry.skim:
		entry.skim = false
		r, err = l.history.loadEntry(*entry, name, l.Header, l.Cluster)
	}
	return r, size, err
}

// A storedEntry locates an entry in its file.
type storedEntry struct {
	loader   *fileLoader
	offset   int64
	size     int
	checksum uint32
}

func (r *Request) dropContent(stored *storedEntry) {
	r.stored, r.exchange, r.original, r.replay = stored, nil, nil, replayRequest{}
	r.Request.Content, r.Request.plain, r.Response.Content, r.Response.plain = "", nil, "", nil
	if r.Repeats != nil {
		r.Repeats = []Detail{}
	}
}

// Whole returns r with its content and repeats, which it may have to read from the file. Only the result may be sent
// or shown, even in part, because the content can reveal a credential in the URL. Whole fails if the file has changed.
func (r *Request) Whole() (*Request, error) {
	if r.stored == nil {
		return r, nil
	}
	l, text := r.stored.loader, make([]byte, r.stored.size)
	if _, err := l.text.ReadAt(text, r.stored.offset); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	// A write must not take the place of the read that was planned.
	if crc32.ChecksumIEEE(text) != r.stored.checksum {
		return nil, fmt.Errorf("%s has changed since it was read", l.path)
	}
	var entry harEntry
	if err := entry.parse(text); err != nil {
		return nil, err
	}
	return l.history.loadEntry(entry, r.ID, l.Header, l.Cluster)
}
