//go:build linux

package identity

import (
	"errors"
	"io/fs"
	"strings"

	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/health"
)

// LoadKeyring merges the keyring in dataDir, which determines the active key, with
// extra and with the keyring in credentialsDir, which may restore older keys. Each
// is optional, but at least one must exist.
func LoadKeyring(dataDir string, extra *seal.Keyring, credentialsDir string) (*seal.Keyring, error) {
	ring, loadErr := seal.Load(dataDir)
	if loadErr != nil && !errors.Is(loadErr, fs.ErrNotExist) {
		return nil, loadErr
	}
	var issued *seal.Keyring
	var err error
	if credentialsDir != "" {
		if issued, err = seal.Load(credentialsDir); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	// The first keyring that exists determines the active key.
	for _, other := range []*seal.Keyring{extra, issued} {
		if ring == nil {
			ring = other
		} else if other != nil {
			if ring, err = ring.Merge(other); err != nil {
				return nil, err
			}
		}
	}
	if ring == nil {
		return nil, loadErr
	}
	return ring, nil
}

// Check returns the health of the local seal keys. mismatched names the peers, out
// of total, that share no key with this server.
func (s *Sealer) Check(mismatched []string, total int) health.Check {
	c := health.Check{Name: "keys", Level: health.OK, Message: "cluster keys can be decrypted"}
	if len(mismatched) > 0 {
		c.Level = health.Warning
		if 2*len(mismatched) > total {
			c.Level = health.Critical // only the minority becomes unready
		}
		c.Message = "no seal key in common with " + strings.Join(mismatched, ", ")
		c.Hint = "copy the " + seal.FileName + " file created by `trivet admin ca init` to every server"
	} else if err := s.verifyKeys(); err != nil {
		c.Level, c.Message, c.Hint = health.Warning, err.Error(), errs.From(err).Hint
	}
	return c
}
