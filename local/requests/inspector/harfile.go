package inspector

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/moby/sys/atomicwriter"
	"google.golang.org/grpc/codes"

	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/format"
)

// harEnd follows the last entry of a [HARFile].
const harEnd = "]}}\n"

// A HARFile adds requests to a file that only the user can read. The file is valid after each.
type HARFile struct {
	// Count is the number of requests in the file.
	Count int

	path    string
	archive archive
	end     int64 // the offset of harEnd
}

// NewHARFile checks that path can be written. The first request replaces a HAR file that is
// there, and any other file is an error. stateDir is the CLI's state directory.
func NewHARFile(stateDir, path string) (*HARFile, error) {
	if info, err := os.Lstat(path); err == nil {
		replaceable := info.Mode().IsRegular()
		if replaceable && info.Size() > 0 {
			_, err = readHAR(path)
		}
		if errors.Is(err, format.ErrNewer) {
			return nil, fmt.Errorf("replace %s: %w", path, err)
		}
		if !replaceable || err != nil {
			return nil, errs.Errorf(codes.AlreadyExists, "%s exists and is not a HAR file", path).
				WithHint("remove it, or choose another name")
		}
	}
	probe, err := os.CreateTemp(filepath.Dir(path), ".trivet-")
	if failure, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, fmt.Errorf("cannot write %s: %w", path, failure.Err)
	}
	return &HARFile{path: path, archive: archiveIn(stateDir)}, errors.Join(err, probe.Close(), os.Remove(probe.Name()))
}

// Add appends a finished request of the history.
func (f *HARFile) Add(id string) error {
	e, err := f.archive.read(id, true)
	if err != nil {
		return err
	}
	entry, err := f.archive.encodeEntry(id, e)
	var text []byte
	switch {
	case err != nil:
	case f.end+int64(len(entry)) > maxHAR:
		err = fmt.Errorf("the file would exceed %d MiB", maxHAR>>20)
	case f.Count == 0:
		const start = `{"log": {"version": "1.2", "creator": {"name": "trivet", "version": %q}, ` +
			`"comment": "Credentials are masked.", "pages": [], "entries": [`
		text = fmt.Appendf(nil, start+"\n%s"+harEnd, build.Version, entry)
		err = atomicwriter.WriteFile(f.path, text, 0o600)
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
