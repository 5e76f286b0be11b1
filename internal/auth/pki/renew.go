package pki

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/sys/fsutil"
)

// nextKeyFile holds the new key while a certificate request is pending, so that a
// retry after a crash uses the same key and gets the same certificate.
const nextKeyFile = "tls.key.next"

// lockFile serializes renewal among processes that share credentials.
const lockFile = ".lock"

// Signed is a CA's response to a CSR.
type Signed struct {
	// Chain holds the leaf and issuing CA, and Roots the trusted roots, in PEM.
	Chain, Roots []byte
}

// A SignFunc submits a CSR to a CA.
type SignFunc func(ctx context.Context, csrPEM []byte) (Signed, error)

// Obtain requests initial credentials through sign and saves them in dir, creating
// it if necessary. The key is saved first, so that a retry after a crash or a lost
// response reuses it.
func Obtain(ctx context.Context, dir string, sign SignFunc) (*Credentials, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create directory: %w", err)
	}
	unlock, err := lock(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer unlock()
	keyPEM, csrPEM, err := nextKey(dir)
	if err != nil {
		return nil, err
	}
	creds, err := requestCredentials(ctx, sign, csrPEM, keyPEM, dir)
	if err != nil {
		return nil, err
	}
	// The list may belong to an earlier cluster.
	if err := os.Remove(filepath.Join(dir, RevocationFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	if err := creds.replace(dir, nil); err != nil {
		return nil, err
	}
	return creds, nil
}

// Renew switches s to a new key and certificate. If another process has already
// renewed the files, it loads them instead. If the new credentials cannot be
// saved, s still uses them and the error says so.
func (s *Source) Renew(ctx context.Context, sign SignFunc) error {
	if s.dir == "" {
		// The credentials did not come from files, so there is nothing to lock or save.
		return s.renewInMemory(ctx, sign, nil)
	}
	unlock, err := lock(ctx, s.dir)
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) || errors.Is(err, format.ErrNewer) {
		// A directory that cannot be written must not let the certificate expire.
		return s.renewInMemory(ctx, sign, err)
	}
	if err != nil {
		return err
	}
	defer unlock()
	// Another process may have renewed the files, perhaps while this one waited for the lock.
	if creds, err := LoadCredentials(s.dir); err == nil && s.isRenewal(creds) {
		return s.Set(creds)
	}
	keyPEM, csrPEM, err := nextKey(s.dir)
	if err != nil {
		return s.renewInMemory(ctx, sign, err)
	}
	creds, err := requestCredentials(ctx, sign, csrPEM, keyPEM, s.dir)
	if err != nil {
		return err
	}
	if creds.ID != s.Credentials().ID || creds.ValidAt(s.now()) != nil {
		return s.Set(creds) // reports the problem, and the files keep the old certificate
	}
	saveErr := creds.replace(s.dir, nil)
	if err := s.Set(creds); err != nil {
		return err
	}
	if saveErr != nil {
		return s.noteUnsaved(creds, saveErr)
	}
	return nil
}

// isRenewal reports whether creds can replace the credentials of s, so that s need not request any.
func (s *Source) isRenewal(creds *Credentials) bool {
	if creds.IsDue(s.now()) {
		return false
	}
	isBetter := creds.NotAfter.After(s.Credentials().NotAfter) || s.Credentials().ValidAt(s.now()) != nil
	return isBetter && !s.Revocations().hasRetiredIssuer(creds.chain) && s.Revocations().Check(creds.chain) == nil
}

// renewInMemory renews without saving the credentials. It reports cause, the reason why they
// cannot be saved, unless that is nil.
func (s *Source) renewInMemory(ctx context.Context, sign SignFunc, cause error) error {
	csrPEM, keyPEM, err := NewCSR()
	if err != nil {
		return err
	}
	creds, err := requestCredentials(ctx, sign, csrPEM, keyPEM, s.dir)
	if err != nil {
		return err
	}
	if err := s.Set(creds); err != nil || cause == nil {
		return err
	}
	return s.noteUnsaved(creds, cause)
}

// SavePending retries the writes of credentials and revocations that have failed, so that a
// disk that was full for a while does not make a later restart revert to older files.
func (s *Source) SavePending(ctx context.Context) error {
	s.mu.Lock()
	err := s.saveRevocations()
	s.mu.Unlock()
	return errors.Join(err, s.saveCredentials(ctx))
}

func (s *Source) saveCredentials(ctx context.Context) error {
	creds := s.unsaved.Load()
	if creds != s.Credentials() {
		return nil
	}
	unlock, err := lock(ctx, s.dir)
	if err != nil {
		return err
	}
	defer unlock()
	// Another process may have saved newer credentials.
	if stored, err := LoadCredentials(s.dir); err != nil || !stored.NotAfter.After(creds.NotAfter) {
		if err := creds.Replace(s.dir); err != nil {
			return err
		}
	}
	s.unsaved.CompareAndSwap(creds, nil)
	return nil
}

// noteUnsaved leaves creds to SavePending and returns the error for the caller.
func (s *Source) noteUnsaved(creds *Credentials, cause error) error {
	s.unsaved.Store(creds)
	return errs.Errorf(codes.FailedPrecondition,
		"certificate renewed but not saved to %s: %w", s.dir, cause).
		WithHint("make the directory writable; otherwise a restart reverts to the old certificate")
}

// requestCredentials submits a CSR and verifies the resulting credentials.
func requestCredentials(ctx context.Context, sign SignFunc, csrPEM, keyPEM []byte, dir string) (*Credentials, error) {
	signed, err := sign(ctx, csrPEM)
	if err != nil {
		return nil, err
	}
	creds, err := parseCredentials(signed.Roots, signed.Chain, keyPEM, dir)
	if err != nil {
		return nil, fmt.Errorf("verify issued certificate: %w", err)
	}
	return creds, nil
}

// nextKey loads or creates the pending key in dir and returns it with a CSR.
func nextKey(dir string) (keyPEM, csrPEM []byte, err error) {
	path := filepath.Join(dir, nextKeyFile)
	if keyPEM, err = os.ReadFile(path); err == nil {
		// An unparsable key is useless, so it is safe to replace.
		if key, err := parseKey(keyPEM, path); err == nil {
			csrPEM, err := createCSR(key)
			return keyPEM, csrPEM, err
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, fmt.Errorf("read pending key: %w", err)
	}
	if csrPEM, keyPEM, err = NewCSR(); err != nil {
		return nil, nil, err
	}
	if err := writeFile(path, keyPEM); err != nil {
		return nil, nil, err
	}
	return keyPEM, csrPEM, nil
}

// replace overwrites the credentials in dir with c, whose key must be in
// nextKeyFile. After a crash, LoadCredentials returns the new credentials if the chain
// was written and the old ones otherwise. Tests use step, which runs after each
// step, to simulate a crash.
func (c *Credentials) replace(dir string, step func(string) error) error {
	if step == nil {
		step = func(string) error { return nil }
	}
	next, key := filepath.Join(dir, nextKeyFile), filepath.Join(dir, KeyFile)
	for _, s := range []struct {
		name string
		do   func() error
	}{
		// LoadCredentials requires KeyFile, which is missing on first enrollment.
		{"key", func() error {
			if _, err := os.Lstat(key); !errors.Is(err, fs.ErrNotExist) {
				return err
			}
			return writeFile(key, c.keyPEM)
		}},
		{"roots", func() error { return writeFile(filepath.Join(dir, RootFile), c.rootPEM) }},
		{"chain", func() error { return writeFile(filepath.Join(dir, ChainFile), c.ChainPEM()) }},
		{"sync", func() error { return fsutil.SyncDir(dir) }},
		{"next", func() error { return os.Rename(next, key) }},
	} {
		if err := s.do(); err != nil {
			return fmt.Errorf("replace credentials in %s: %w", dir, err)
		}
		if err := step(s.name); err != nil {
			return err
		}
	}
	return fsutil.SyncDir(dir)
}

// completeReplace finishes a replace that was interrupted after writing the chain.
// It returns mismatch if nextKeyFile does not hold the matching key.
func completeReplace(dir string, rootPEM, chainPEM []byte, mismatch error) (*Credentials, error) {
	next := filepath.Join(dir, nextKeyFile)
	keyPEM, err := os.ReadFile(next)
	if err != nil {
		return nil, mismatch
	}
	creds, err := parseCredentials(rootPEM, chainPEM, keyPEM, dir)
	if err != nil {
		return nil, mismatch
	}
	// The rename is optional: this process may have read-only access.
	if err := os.Rename(next, filepath.Join(dir, KeyFile)); err == nil {
		return creds, fsutil.SyncDir(dir)
	}
	return creds, nil
}

// lock excludes other processes from renewing the credentials in dir. It fails if this build must not write them.
func lock(ctx context.Context, dir string) (unlock func(), err error) {
	if err := format.CheckDir(dir, dirVersion); err != nil {
		return nil, err
	}
	l, err := fsutil.Lock(ctx, filepath.Join(dir, lockFile))
	if err != nil {
		return nil, err
	}
	return func() { _ = l.Close() }, nil
}
