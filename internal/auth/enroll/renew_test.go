package enroll

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
)

// fixture holds in-memory credentials and their CA. Create it inside a synctest
// bubble.
type fixture struct {
	ca       *pki.CA
	src      *pki.Source
	fail     atomic.Bool
	requests atomic.Int64
}

func newFixture(t *testing.T, role pki.Role, ttl time.Duration) *fixture {
	t.Helper()
	ca, err := pki.InitCA(filepath.Join(t.TempDir(), "ca"), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	b, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: "x"}, TTL: ttl}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	return &fixture{ca: ca, src: pki.NewSource(b)}
}

func (f *fixture) sign(_ context.Context, csr []byte) (pki.Signed, error) {
	f.requests.Add(1)
	if f.fail.Load() {
		return pki.Signed{}, errors.New("no server")
	}
	chain, err := f.ca.SignCSR(csr, pki.Template{ID: f.src.Credentials().ID}, time.Now())
	return pki.Signed{Chain: chain, Roots: f.ca.RootPEM()}, err
}

func (f *fixture) startAutoRenew(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		AutoRenew(ctx, f.src, f.sign, slog.New(slog.NewTextHandler(io.Discard, nil)))
	}()
	t.Cleanup(func() { cancel(); <-done })
}

func TestAutoRenew(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pki.RoleNode, 24*time.Hour)
		f.startAutoRenew(t)
		for hour := range 6 * 24 {
			time.Sleep(time.Hour)
			if left := time.Until(f.src.Credentials().NotAfter); left < 6*time.Hour {
				t.Fatalf("%s left after %d hours", left, hour)
			}
		}
		if n := f.requests.Load(); n < 6 || n > 10 {
			t.Errorf("%d renewals in 6 days, want one every 16 hours", n)
		}
	})
}

func TestAutoRenewRetries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pki.RoleClient, 12*time.Hour)
		f.fail.Store(true)
		f.startAutoRenew(t)
		time.Sleep(11 * time.Hour)
		if n := f.requests.Load(); n < 10 || n > 200 {
			t.Errorf("%d attempts in 3 hours", n)
		}
		f.fail.Store(false)
		time.Sleep(retryMax*5/4 + checkInterval) // the backoff has jitter
		if left := time.Until(f.src.Credentials().NotAfter); left < 11*time.Hour {
			t.Errorf("%s left after servers recovered, want at least 11h", left)
		}
	})
}

// A certificate that expired during suspend is renewed immediately.
func TestAutoRenewAfterSuspend(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pki.RoleClient, 12*time.Hour)
		time.Sleep(20 * time.Hour)
		f.startAutoRenew(t)
		synctest.Wait()
		if left := time.Until(f.src.Credentials().NotAfter); left < 11*time.Hour {
			t.Errorf("%s left", left)
		}
	})
}

func TestAutoRenewSkipsDebugRole(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pki.RoleDebug, time.Hour)
		f.startAutoRenew(t)
		time.Sleep(2 * time.Hour)
		if n := f.requests.Load(); n != 0 {
			t.Errorf("%d renewal attempts, want 0", n)
		}
	})
}

func TestRefreshWithoutServers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pki.RoleClient, 12*time.Hour)
		// With no servers, any renewal attempt fails.
		if err := Refresh(t.Context(), f.src, dialer.TCP{}, nil, nil); err != nil {
			t.Error(err)
		}
		time.Sleep(11 * time.Hour)
		if err := Refresh(t.Context(), f.src, dialer.TCP{}, nil, nil); err != nil {
			t.Errorf("still valid: %v", err)
		}
		time.Sleep(2 * time.Hour)
		if err := Refresh(t.Context(), f.src, dialer.TCP{}, nil, nil); errs.Reason(err) != ReasonNoServer {
			t.Errorf("Refresh() after expiry = %v, want ReasonNoServer", err)
		}
		time.Sleep(pki.RefreshWindow)
		if err := Refresh(t.Context(), f.src, dialer.TCP{}, nil, nil); errs.Reason(err) != pki.ReasonExpired {
			t.Errorf("Refresh() after the refresh window = %v, want ReasonExpired", err)
		}
	})
}
