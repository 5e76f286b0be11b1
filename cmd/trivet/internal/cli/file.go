package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/render"
)

// WriteNewFile atomically creates a file with mode 0600 and the content of r. It
// fails if the file exists.
func WriteNewFile(file string, r io.Reader) error {
	tmp, err := os.CreateTemp(filepath.Dir(file), "."+filepath.Base(file)+".*")
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	_, err = io.Copy(tmp, r)
	err = errors.Join(err, tmp.Sync(), tmp.Close())
	if err == nil {
		// Unlike Rename, Link never replaces an existing file.
		err = os.Link(tmp.Name(), file)
	}
	if rerr := os.Remove(tmp.Name()); err == nil {
		err = rerr
	}
	if errors.Is(err, os.ErrExist) {
		return errs.New(codes.AlreadyExists, "FILE_EXISTS", "%s already exists", file).WithHint("remove it or choose another file name")
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	return nil
}

// maxTokenText limits the size of a token file.
const maxTokenText = 1 << 10

// ReadToken reads a token from where text says: "-" is standard input, "@FILE"
// a file, so that it need not stand on the command line for all to see.
func (a *App) ReadToken(text string) (string, error) {
	var in io.Reader
	switch {
	case text == "-":
		in = a.In
	case strings.HasPrefix(text, "@"):
		f, err := os.Open(text[1:])
		if err != nil {
			return "", errs.New(usageCode, render.ReasonUsage, "read the token: %w", err).WithHint("give --token @FILE the file that holds it")
		}
		defer f.Close()
		in = f
	default:
		return text, nil
	}
	data, err := io.ReadAll(io.LimitReader(in, maxTokenText))
	if err != nil {
		return "", fmt.Errorf("read the token: %w", err)
	}
	return strings.TrimSpace(string(data)), nil
}
