package cli

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
)

// WriteNewFile atomically creates a file with mode 0600 and the content of r. It
// fails if the file exists.
func WriteNewFile(file string, r io.Reader) error {
	tmp, err := fsutil.Create(filepath.Join(filepath.Dir(file), "."+filepath.Base(file)+"."+rand.Text()[:10]), 0o600)
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	_, err = io.Copy(tmp, r)
	err = errors.Join(err, tmp.Sync(), tmp.Close())
	if err == nil {
		// Unlike Rename, Link never replaces an existing file.
		err = os.Link(tmp.Name(), file)
	}
	rerr := os.Remove(tmp.Name())
	if err == nil {
		err = rerr
	}
	if errors.Is(err, os.ErrExist) {
		return errs.Errorf(codes.AlreadyExists, "%s already exists", file).WithHint("remove it or choose another file name")
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	return fsutil.SyncDir(filepath.Dir(file))
}

// maxTokenText limits the size of a token file.
const maxTokenText = 1 << 10

// ReadToken resolves a --token value as [App.ReadValue] does and trims whitespace.
func (a *App) ReadToken(arg string) (string, error) {
	data, err := a.ReadValue("token", arg, maxTokenText)
	return strings.TrimSpace(string(data)), err
}

// ReadValue returns standard input if arg is "-", the content of a file if it is
// "@FILE", and otherwise arg itself. It rejects more than limit bytes. The name
// describes the value in errors.
func (a *App) ReadValue(name, arg string, limit int) ([]byte, error) {
	var in io.Reader = strings.NewReader(arg)
	if arg == "-" {
		in = a.In
	} else if path, ok := strings.CutPrefix(arg, "@"); ok {
		f, err := os.Open(path)
		if err != nil {
			return nil, render.Usagef("read %s: %w", name, err).WithHint("check the file name after @")
		}
		defer f.Close()
		in = f
	}
	data, err := io.ReadAll(fsutil.NewTextReader(in, int64(limit)))
	if _, ok := errors.AsType[*fsutil.TooLargeError](err); ok {
		return nil, render.Usagef("%s exceeds %s", name, render.Bytes(uint64(limit)))
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}
