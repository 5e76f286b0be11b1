//go:build linux

package identity

import (
	"os"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Stage stores a seal key that must not pass through the Raft log, where a stolen keyring
// would reveal it. The key joins the keyring when the state names it.
func (s *Sealer) Stage(secret []byte) error {
	ring, err := new(seal.Keyring).With(secret)
	if err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err)
	}
	return fsutil.WriteFile(s.stagedPath(ring.Active()), secret, 0o600)
}

func (s *Sealer) stagedPath(id string) string {
	return filepath.Join(s.dataDir, "seal-"+filepath.Base(id)+".key")
}

// openSealKey returns the secret of a seal key row.
func (s *Sealer) openSealKey(ring *seal.Keyring, row *commandv1.KeyRow) ([]byte, error) {
	if len(row.GetSealed()) == 0 {
		return os.ReadFile(s.stagedPath(sealKeyID(row)))
	}
	return ring.Open(row.GetId(), row.GetSealed())
}

// VerifySnapshot returns an error unless this server can decrypt the issuing CA in saved,
// and that CA chains to the PEM roots.
func (s *Sealer) VerifySnapshot(saved *fsm.Root, roots []byte) error {
	row := activeKey(saved, KindIssuing)
	if row == nil {
		return nil
	}
	_, err := sealedCA(row).Open(s.mergeKeys(s.Ring(), keyRows(saved, KindSeal)), roots)
	return err
}
