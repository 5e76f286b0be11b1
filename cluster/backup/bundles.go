//go:build linux

package backup

import (
	"context"
	"io"

	"trivet/cluster/backup/archive"
	"trivet/cluster/blobs"
	"trivet/internal/errs"
)

// readBundle returns nil for a lost bundle, which must not prevent a backup or restore
// of everything else.
func (s *Service) readBundle(ctx context.Context, digest string) ([]byte, error) {
	raw, err := s.Bundles.Fetch(ctx, digest)
	if errs.Reason(err) == blobs.ReasonMissing {
		return nil, nil
	}
	return raw, err
}

// storeBundles copies an archive's bundles to a majority of the voters. It names the bundles
// that neither the archive nor a server has.
func (s *Service) storeBundles(ctx context.Context, r io.Reader) (missing []string, err error) {
	_, err = archive.Extract(r, func(b archive.Bundle, raw []byte) (err error) {
		if b.Missing {
			if raw, err = s.readBundle(ctx, b.Digest); raw == nil {
				missing = append(missing, b.String())
				return err
			}
		}
		_, err = s.Bundles.Replicate(ctx, raw)
		return err
	})
	return missing, err
}
