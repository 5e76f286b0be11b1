package pki

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/sys/fsutil"
)

// maxFileSize limits certificate and key files. A chain of three P-256 certificates
// is about 3 KiB.
const maxFileSize = 64 << 10

// dirVersion is the format version of a CA's directory and of a credentials directory.
const dirVersion = 1

type file struct {
	name string
	data []byte
}

// writeNew atomically creates each file in dir, in order, and removes them again on
// error. It fails if any exists, because an overwritten key cannot be recovered.
func writeNew(dir, hint string, files []file) (err error) {
	if err := format.CheckDir(dir, dirVersion); err != nil {
		return err
	}
	for _, f := range files {
		path := filepath.Join(dir, f.name)
		_, statErr := os.Lstat(path)
		if statErr == nil {
			return errs.Errorf(codes.AlreadyExists, "%s already exists", path).WithHint("%s", hint)
		}
		if !errors.Is(statErr, fs.ErrNotExist) {
			return fmt.Errorf("check %s: %w", path, statErr)
		}
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create directory: %w", err)
	}
	var written []string
	defer func() {
		if err != nil {
			for _, path := range written {
				err = errors.Join(err, os.Remove(path))
			}
		}
	}()
	for _, f := range files {
		path := filepath.Join(dir, f.name)
		if err := writeFile(path, f.data); err != nil {
			return err
		}
		written = append(written, path)
	}
	return nil
}

// writeFile atomically replaces path with a file that only its owner can read.
func writeFile(path string, data []byte) error {
	return fsutil.WriteFile(path, data, 0o600)
}

// readFile reads a file of up to maxFileSize bytes. If it is missing, the error
// carries hint.
func readFile(dir, name, hint string) ([]byte, error) {
	path := filepath.Join(dir, name)
	data, err := fsutil.ReadText(path, maxFileSize)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errs.Errorf(codes.NotFound, "read %s: %w", path, err).WithHint("%s", hint)
	}
	if _, ok := errors.AsType[*fsutil.TooLargeError](err); ok {
		return nil, errs.New(codes.FailedPrecondition, ReasonInvalid, "%w", err).WithHint("expected a PEM certificate or key file")
	}
	if err != nil {
		return nil, fmt.Errorf("read: %w", err)
	}
	return data, nil
}
