// Package outfile writes the files that users name on the command line.
//
// All commands share one rule: a file is replaced only if it is empty, or if trivet wrote it and nobody has
// changed it since. A record in the user's cache directory has the digest of each file that was written, so the
// rule holds for formats that have no room for a mark. A lost record costs a refusal, and never a file.
//
// The name [Stdout] never stands for a file.
package outfile

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
)

// Stdout is the name for standard output.
const Stdout = "-"

// RefuseStdout returns a usage error if path is [Stdout], for a flag whose content cannot go there.
func RefuseStdout(flag, path string) error {
	if path == Stdout {
		return render.Usagef("%s cannot write to standard output", flag).WithHint("give it a name other than %s", Stdout)
	}
	return nil
}

// Check returns an error if [Write] is bound to fail, so that a command can refuse before it does any work.
func Check(path string) error {
	if isStream(path) {
		return nil
	}
	target, err := resolve(path)
	if err != nil {
		return err
	}
	probe, err := createBeside(target, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(probe.Close(), os.Remove(probe.Name()))
}

// Write atomically makes the content of r that of the file at path. It writes to a device or a pipe
// as it is, and to stdout if path is [Stdout].
func Write(stdout io.Writer, path string, r io.Reader, perm fs.FileMode) error {
	if isStream(path) {
		return copyToStream(stdout, path, r)
	}
	target, err := resolve(path)
	if err != nil {
		return err
	}
	return install(target, r, perm, Move)
}

// Move is like [Write] for the content of a temporary file in the same directory, which it renames.
func Move(temporary, path string) error {
	target, err := resolve(path)
	if err != nil {
		return err
	}
	if err := fsutil.Rename(temporary, target); err != nil {
		return err
	}
	Record(target)
	return nil
}

// WriteNew is like [Write], but replaces no file. It is for what cannot be made again, such as a backup or a key.
func WriteNew(stdout io.Writer, path string, r io.Reader, perm fs.FileMode) error {
	if isStream(path) {
		return copyToStream(stdout, path, r)
	}
	err := install(path, r, perm, os.Link) // unlike a rename, a link never replaces a file
	if errors.Is(err, fs.ErrExist) {
		return errs.Errorf(codes.AlreadyExists, "%s already exists", path).WithHint(existsHint)
	} else if err != nil {
		return err
	}
	return fsutil.SyncDir(filepath.Dir(path))
}

const existsHint = "choose another name, or remove the file"

func isStream(path string) bool {
	info, err := os.Stat(path)
	return path == Stdout || (err == nil && info.Mode()&(fs.ModeCharDevice|fs.ModeNamedPipe) != 0)
}

func copyToStream(stdout io.Writer, path string, r io.Reader) error {
	if path == Stdout {
		_, err := io.Copy(stdout, r)
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, r)
	return errors.Join(err, f.Close())
}

// resolve returns path without symbolic links, or an error if something is there that must not be replaced.
func resolve(path string) (string, error) {
	if _, err := os.Lstat(path); err != nil {
		return path, nil // creating the file reports any cause but its absence
	}
	target, err := filepath.EvalSymlinks(path)
	info, statErr := os.Stat(path)
	switch {
	case err != nil || statErr != nil:
		return "", render.Usagef("cannot write %s: %w", path, cmp.Or(err, statErr))
	case !info.Mode().IsRegular():
		return "", render.Usagef("%s is not a regular file", path)
	case info.Size() > 0 && !isRecorded(target):
		return "", errs.Errorf(codes.AlreadyExists, "%s already exists, and trivet replaces only its own unchanged files", path).
			WithHint(existsHint)
	}
	return target, nil
}

func createBeside(path string, perm fs.FileMode) (*os.File, error) {
	f, err := fsutil.Create(filepath.Join(filepath.Dir(path), ".trivet-"+rand.Text()[:10]), perm)
	if failure, ok := errors.AsType[*fs.PathError](err); ok {
		err = render.Usagef("cannot write %s: %w", path, failure.Err) // the temporary name would confuse
	}
	return f, err
}

// install copies r to a temporary file, and has publish give that the name path.
func install(path string, r io.Reader, perm fs.FileMode, publish func(temporary, path string) error) error {
	f, err := createBeside(path, perm)
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = io.Copy(f, r)
	if err = errors.Join(err, f.Sync(), f.Close()); err == nil {
		err = publish(f.Name(), path)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}
