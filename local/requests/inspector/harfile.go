package inspector

import (
	"bytes"
	"errors"
	"fmt"
	"os"

	"trivet/internal/build"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
)

// MaxSaved is the number of requests in a [HARFile]. The history must keep them all, for their masked values.
const MaxSaved = 5000

// harEnd follows the last entry of a [HARFile].
const harEnd = "]}}\n"

// A HARFile adds requests to a file that only the user can read. The file is valid after each.
type HARFile struct {
	// Count is the number of requests in the file.
	Count int

	path    string
	archive archive
	builder harBuilder
	end     int64 // the offset of harEnd
}

// NewHARFile checks that path can be written, which the first request does. stateDir is the CLI's state
// directory. The caller must close the result.
func NewHARFile(stateDir, path string) (*HARFile, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // it is updated in place
		return nil, render.Usagef("%s is not a regular file", path)
	}
	return &HARFile{path: path, archive: archiveIn(stateDir)}, outfile.Check(path)
}

// Close masks the credentials of later requests in the earlier ones, and lets a later catch replace the file.
func (f *HARFile) Close() error {
	if f.Count <= 1 {
		return nil
	}
	outfile.Record(f.path)
	text := startHAR()
	for i, item := range f.builder.items[:f.Count] {
		entry, err := f.builder.encode(item)
		if err != nil {
			return err
		}
		if i > 0 {
			text = append(text, ',')
		}
		text = append(text, entry...)
	}
	return outfile.Write(nil, f.path, bytes.NewReader(append(text, harEnd...)), 0o600)
}

// startHAR returns what precedes the first entry.
func startHAR() []byte {
	return fmt.Appendf(nil, `{"log": {"version": "1.2", "creator": {"name": "trivet", "version": %q}, `+
		`"comment": %q, "pages": [], "entries": [`+"\n", build.Version, harComment)
}

// Add appends a finished request of the history.
func (f *HARFile) Add(id string) error {
	f.builder.items = f.builder.items[:f.Count] // without any that has failed
	if err := f.builder.add(f.archive, id); err != nil {
		return err
	}
	entry, err := f.builder.encode(f.builder.items[f.Count])
	var text []byte
	switch {
	case err != nil:
	case f.end+int64(len(entry)) > maxHAR:
		err = fmt.Errorf("the file would exceed %d MiB", maxHAR>>20)
	case f.Count == MaxSaved:
		err = fmt.Errorf("a file holds at most %d requests", MaxSaved)
	case f.Count == 0:
		text = fmt.Appendf(startHAR(), "%s"+harEnd, entry)
		err = outfile.Write(nil, f.path, bytes.NewReader(text), 0o600)
	default:
		text = fmt.Appendf(nil, ",%s"+harEnd, entry)
		err = f.replaceEnd(text)
	}
	if err != nil {
		return fmt.Errorf("save %s to %s: %w", id, f.path, err)
	}
	f.Count, f.end = f.Count+1, f.end+int64(len(text)-len(harEnd))
	return nil
}

func (f *HARFile) replaceEnd(text []byte) error {
	file, err := os.OpenFile(f.path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	if _, err = file.WriteAt(text, f.end); err != nil {
		// On a full disk, the earlier requests stay readable.
		_, _ = file.WriteAt([]byte(harEnd), f.end)
		_ = file.Truncate(f.end + int64(len(harEnd)))
	}
	return errors.Join(err, file.Close())
}
