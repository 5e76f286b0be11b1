package pki

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

// signer signs CSRs and records their distinct keys.
type signer struct {
	t    *testing.T
	ca   *CA
	id   ID
	now  time.Time
	err  error
	mu   sync.Mutex
	keys []string
}

func (s *signer) sign(_ context.Context, csr []byte) (Signed, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	digest, err := CSRKeyDigest(csr)
	if err != nil {
		s.t.Error(err)
	}
	if !slices.Contains(s.keys, string(digest)) {
		s.keys = append(s.keys, string(digest))
	}
	if s.err != nil {
		return Signed{}, s.err
	}
	chain, err := s.ca.SignCSR(csr, Template{ID: s.id}, s.now)
	return Signed{Chain: chain, Roots: s.ca.RootPEM()}, err
}

func newSigner(t *testing.T) *signer {
	ca := newTestCA(t, "prod")
	return &signer{t: t, ca: ca, id: ID{"prod", RoleNode, "n1"}, now: testNow}
}

func TestObtainReusesKey(t *testing.T) {
	t.Parallel()
	s := newSigner(t)
	dir := filepath.Join(t.TempDir(), "creds")
	s.err = errors.New("response lost")
	for range 2 {
		if _, err := Obtain(t.Context(), dir, s.sign); !errors.Is(err, s.err) {
			t.Fatal(err)
		}
	}
	s.err = nil
	b, err := Obtain(t.Context(), dir, s.sign)
	if err != nil {
		t.Fatal(err)
	}
	if len(s.keys) != 1 {
		t.Errorf("requests used %d keys, want 1", len(s.keys))
	}
	got, err := LoadCredentials(dir)
	if err != nil || !got.Leaf().Equal(b.Leaf()) || got.ID != s.id {
		t.Errorf("on disk: %v, %v", got, err)
	}
	for _, name := range []string{RootFile, ChainFile, KeyFile} {
		if info, err := os.Stat(filepath.Join(dir, name)); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
}

func TestRenewChangesKeyAndFiles(t *testing.T) {
	t.Parallel()
	s := newSigner(t)
	dir := t.TempDir()
	if _, err := Obtain(t.Context(), dir, s.sign); err != nil {
		t.Fatal(err)
	}
	s.now = testNow.Add(20 * time.Hour)
	src, err := openSourceAt(dir, s.now)
	if err != nil {
		t.Fatal(err)
	}
	sharing, err := openSourceAt(dir, s.now)
	if err != nil {
		t.Fatal(err)
	}
	old := src.Credentials()
	if err := src.Renew(t.Context(), s.sign); err != nil {
		t.Fatal(err)
	}
	if got := src.Credentials(); !got.NotAfter.After(old.NotAfter) || len(s.keys) != 2 {
		t.Errorf("NotAfter = %v (was %v) with %d keys, want a later expiry and 2 keys", got.NotAfter, old.NotAfter, len(s.keys))
	}
	// A second process picks up the renewed files.
	if err := sharing.Renew(t.Context(), s.sign); err != nil {
		t.Fatal(err)
	}
	if !sharing.Credentials().Leaf().Equal(src.Credentials().Leaf()) || len(s.keys) != 2 {
		t.Errorf("second process did not reuse the renewal: %d keys, want 2", len(s.keys))
	}
}

// After a crash at any step, the credentials can be loaded and replaced again.
func TestReplaceSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	crash := errors.New("crash")
	for _, at := range []string{"key", "roots", "chain", "sync", "next"} {
		s := newSigner(t)
		dir := t.TempDir()
		first, err := Obtain(t.Context(), dir, s.sign)
		if err != nil {
			t.Fatal(err)
		}
		keyPEM, csr, err := nextKey(dir)
		if err != nil {
			t.Fatal(err)
		}
		s.now = s.now.Add(time.Hour)
		second, err := requestCredentials(t.Context(), s.sign, csr, keyPEM, dir)
		if err != nil {
			t.Fatal(err)
		}
		err = second.replace(dir, func(step string) error {
			if step == at {
				return crash
			}
			return nil
		})
		if !errors.Is(err, crash) {
			t.Fatalf("%s: %v", at, err)
		}
		got, err := LoadCredentials(dir)
		if err != nil {
			t.Errorf("after %s: %v", at, err)
			continue
		}
		want := second
		if at == "key" || at == "roots" {
			want = first
		}
		if !got.Leaf().Equal(want.Leaf()) {
			t.Errorf("after %s: loaded the wrong certificate", at)
		}
		if again, err := LoadCredentials(dir); err != nil || !again.Leaf().Equal(want.Leaf()) {
			t.Errorf("after %s, read again: %v", at, err)
		}
		if _, err := Obtain(t.Context(), dir, s.sign); err != nil {
			t.Errorf("after %s: %v", at, err)
		}
	}
}

func TestRenewWithoutFiles(t *testing.T) {
	t.Parallel()
	s := newSigner(t)
	src := sourceAt(issue(t, s.ca, RoleNode, "n1", time.Hour), testNow)
	if err := src.Renew(t.Context(), s.sign); err != nil {
		t.Fatal(err)
	}
	if !src.Credentials().NotAfter.Equal(testNow.Add(24 * time.Hour)) {
		t.Errorf("NotAfter = %v, want 24h after testNow", src.Credentials().NotAfter)
	}
	s.id.Name = "n2"
	if err := src.Renew(t.Context(), s.sign); errs.Reason(err) != ReasonInvalid {
		t.Errorf("Renew() with another identity = %v, want ReasonInvalid", err)
	}
}

func TestRenewWriteFailure(t *testing.T) {
	t.Parallel()
	s := newSigner(t)
	dir := t.TempDir()
	if _, err := Obtain(t.Context(), dir, s.sign); err != nil {
		t.Fatal(err)
	}
	s.now = testNow.Add(20 * time.Hour)
	src, err := openSourceAt(dir, s.now)
	if err != nil {
		t.Fatal(err)
	}
	err = src.Renew(t.Context(), func(ctx context.Context, csr []byte) (Signed, error) {
		// A directory in place of the file makes the write fail.
		chain := filepath.Join(dir, ChainFile)
		if err := errors.Join(os.Remove(chain), os.MkdirAll(filepath.Join(chain, "x"), 0o700)); err != nil {
			return Signed{}, err
		}
		return s.sign(ctx, csr)
	})
	if !errtest.Is(err, "FAILED_PRECONDITION: not saved") {
		t.Errorf("got %v, want %s", err, "FAILED_PRECONDITION: not saved")
	}
	if !src.Credentials().NotAfter.Equal(s.now.Add(24 * time.Hour)) {
		t.Errorf("NotAfter = %v, want the renewed expiry", src.Credentials().NotAfter)
	}

	list := filepath.Join(dir, RevocationFile)
	if err := os.MkdirAll(filepath.Join(list, "x"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := src.SetRevocations((&Revocations{Issuers: []string{"retired"}}).Encode()); err == nil {
		t.Error("SetRevocations() stored the list")
	}
	if err := errors.Join(os.RemoveAll(list), os.RemoveAll(filepath.Join(dir, ChainFile)), src.SavePending(t.Context())); err != nil {
		t.Fatal(err)
	}
	restarted, err := openSourceAt(dir, s.now)
	if err != nil || !restarted.Credentials().NotAfter.Equal(src.Credentials().NotAfter) || restarted.RevocationVersion() != src.RevocationVersion() {
		t.Errorf("OpenSource() = %v, or it has lost the renewal or the revocations", err)
	}
}

func TestRenewWaitsForAnotherProcess(t *testing.T) {
	t.Parallel()
	s := newSigner(t)
	dir := t.TempDir()
	if _, err := Obtain(t.Context(), dir, s.sign); err != nil {
		t.Fatal(err)
	}
	unlock, err := lock(t.Context(), dir)
	if err != nil {
		t.Fatal(err)
	}
	src, err := openSourceAt(dir, testNow)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Millisecond)
	defer cancel()
	if err := src.Renew(ctx, s.sign); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("unexpected error value: %v", err)
	}
	unlock()
	if err := src.Renew(t.Context(), s.sign); err != nil {
		t.Error(err)
	}
}

func TestRenewAt(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "prod")
	day := 24 * time.Hour
	for _, c := range []struct {
		role           Role
		ttl, remaining time.Duration
	}{
		{RoleNode, day, (day + Skew) / 3},
		{RoleClient, time.Hour, (time.Hour + Skew) / 3},
		{RoleServer, 90 * day, (90*day + Skew) / 3},
	} {
		b := issue(t, ca, c.role, "x", c.ttl)
		if left := b.NotAfter.Sub(b.RenewAt()); left != c.remaining {
			t.Errorf("%s for %s: %s left, want %s", c.role, c.ttl, left, c.remaining)
		}
	}
}

func TestKeyPermissionWarning(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := issue(t, newTestCA(t, "prod"), RoleNode, "n1", time.Hour).Write(filepath.Join(dir, "b")); err != nil {
		t.Fatal(err)
	}
	creds, err := LoadCredentials(filepath.Join(dir, "b"))
	if err != nil || creds.Warning() != "" {
		t.Errorf("Warning() = %q, error = %v", creds.Warning(), err)
	}
	path := filepath.Join(dir, "b", KeyFile)
	if err := os.Chmod(path, 0o644); err != nil {
		t.Fatal(err)
	}
	creds, err = LoadCredentials(filepath.Join(dir, "b"))
	want := path + " has mode 0644 and exposes the private key to other users; run: chmod 600 " + path
	if err != nil || creds.Warning() != want {
		t.Errorf("Warning() = %q, error = %v", creds.Warning(), err)
	}
}
