//go:build linux

package deploy

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/sys/fsutil"
	"trivet/node/module/instance"
)

// overBudget is a directory with a file for each module that exceeded its budget. The
// file holds the digest of the bundle and the error message.
type overBudget string

func (dir overBudget) path(id string) string {
	return filepath.Join(string(dir), modbundle.DigestOf([]byte(id)).String())
}

// check returns an error if the bundle is recorded for the module.
func (dir overBudget) check(id string, digest modbundle.Digest) error {
	record, _ := os.ReadFile(dir.path(id)) // without a record, the budget applies anew
	if message, ok := strings.CutPrefix(string(record), digest.String()+"\n"); ok {
		return errs.New(codes.ResourceExhausted, instance.ReasonBudget, "%s", message).
			WithHint("deploy another version, or undeploy the module to run this one again")
	}
	return nil
}

// record stores cause if it is a budget error.
func (dir overBudget) record(id string, digest modbundle.Digest, cause error) error {
	if errs.Reason(cause) != instance.ReasonBudget {
		return nil
	}
	if err := os.MkdirAll(string(dir), 0o700); err != nil {
		return err
	}
	return fsutil.WriteFile(dir.path(id), []byte(digest.String()+"\n"+cause.Error()), 0o600)
}

func (dir overBudget) clear(id string) error {
	if err := os.Remove(dir.path(id)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
