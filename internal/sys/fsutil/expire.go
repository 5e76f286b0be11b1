package fsutil

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// maxLogBytes is the size at which a log is rotated. It holds some tens of thousands of lines.
	maxLogBytes = 16 << 20
	// rotateInterval is how often the size is checked.
	rotateInterval = 5 * time.Second
)

// RotateLog bounds a log, which other processes may have open for appending, until ctx is done. It moves the lines
// of a full log to the file PATH.1, and drops the lines that were there. As with logrotate's copytruncate, a line
// that is written at that moment may be lost.
func RotateLog(ctx context.Context, path string) {
	for tick.Wait(ctx, rotateInterval) == nil {
		if info, err := os.Stat(path); err == nil && info.Size() >= maxLogBytes {
			_ = copyTail(path, path+".1", info.Size()-maxLogBytes) // a full disk needs the truncation all the more
			_ = os.Truncate(path, 0)                               // the next round tries again
		}
	}
}

func copyTail(from, to string, offset int64) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	if _, err := in.Seek(offset, io.SeekStart); err != nil {
		return err
	}
	_ = os.Remove(to) // Create reports a file that stays
	out, err := Create(to, 0o600)
	if err != nil {
		return err
	}
	defer out.Close()
	_, err = io.Copy(out, in)
	return err
}

// RemoveOlder removes the files in dir that were last modified more than age ago. It ignores errors.
func RemoveOlder(dir string, age time.Duration) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		if info, err := e.Info(); err == nil && time.Since(info.ModTime()) > age {
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}
