package seal

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
)

// FileName is the keyring's file name in credentials, CA and data directories.
const FileName = "keyring"

// maxFileSize limits the keyring file, in bytes.
const maxFileSize = 64 << 10

// Load reads the keyring in dir. If there is none, the error wraps fs.ErrNotExist.
func Load(dir string) (*Keyring, error) {
	path := filepath.Join(dir, FileName)
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, errs.Errorf(codes.NotFound, "no keyring in %s: %w", dir, fs.ErrNotExist).
			WithHint("copy the keyring file that trivet admin ca init wrote to the server's credentials directory")
	}
	if err != nil {
		return nil, fmt.Errorf("load keyring: %w", err)
	}
	if info.Size() > maxFileSize {
		return nil, badKeyring("%s is too large (%d bytes)", path, info.Size())
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("load keyring: %w", err)
	}
	r, err := Decode(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return r, nil
}

// Save atomically writes the keyring to dir with mode 0600.
func (r *Keyring) Save(dir string) error {
	return fsutil.WriteFile(filepath.Join(dir, FileName), r.Encode(), 0o600)
}
