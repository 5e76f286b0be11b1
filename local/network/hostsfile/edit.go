package hostsfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"
)

const (
	// editAttempts allows for other writers, and for virus scanners that hold the file.
	editAttempts = 10
	editDelay    = 50 * time.Millisecond
)

var errChanged = errors.New("another program keeps changing it")

// Read parses the file at path. A missing file counts as empty.
func Read(path string) (*File, error) {
	data, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return Parse(data)
}

// Edit lets change set the records of the file at path, and reports whether that has changed it.
// If another program writes the file meanwhile, it starts over. Callers must exclude each other.
//
// It writes in place, which keeps the file's owner, mode, labels and links, and works if a
// container runtime has mounted it. The bytes before the first difference are not written, so a
// crash cannot damage the lines before the block.
func Edit(path string, change func(*File)) (changed bool, err error) {
	for range editAttempts {
		changed, err = tryEdit(path, change)
		if err == nil {
			return changed, nil
		}
		time.Sleep(editDelay)
	}
	return false, fmt.Errorf("edit %s: %w", path, err)
}

func tryEdit(path string, change func(*File)) (changed bool, err error) {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return false, errors.Unwrap(err) // the caller names the path
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	before, err := io.ReadAll(file)
	if err != nil {
		return false, err
	}
	f, err := Parse(before)
	if err != nil {
		return false, err
	}
	change(f)
	after := f.Bytes()
	if bytes.Equal(before, after) {
		return false, nil
	}
	// No lock is common to the programs that edit the file, so the gap is only made small.
	if !stillHas(path, file, before) {
		return false, errChanged
	}
	if err := rewrite(file, before, after); err != nil {
		return false, errors.Join(err, rewrite(file, after, before)) // a full disk must not leave half a line
	}
	return true, file.Sync()
}

// stillHas reports whether path still names file, and has the given content.
func stillHas(path string, file *os.File, content []byte) bool {
	current, readErr := os.ReadFile(path)
	named, nameErr := os.Stat(path)
	opened, openErr := file.Stat()
	return errors.Join(readErr, nameErr, openErr) == nil && os.SameFile(named, opened) && bytes.Equal(current, content)
}

// rewrite changes the content of file from before to after.
func rewrite(file *os.File, before, after []byte) error {
	same := 0
	for same < min(len(before), len(after)) && before[same] == after[same] {
		same++
	}
	// Until the file is shortened, readers see empty lines instead of the end of an old one.
	padding := bytes.Repeat([]byte("\n"), max(len(before)-len(after), 0))
	_, err := file.WriteAt(append(bytes.Clone(after[same:]), padding...), int64(same))
	if len(padding) == 0 {
		return err
	}
	return errors.Join(err, file.Truncate(int64(len(after))))
}
