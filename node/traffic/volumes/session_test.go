//go:build linux

package volumes

import (
	"context"
	"errors"
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/fairshare"
)

func newPaidSession(ctx context.Context, dir string, pool *fairshare.Pool) *session {
	ctx = fairshare.NewContext(ctx, pool.Open("mallory"))
	return &session{Export: exportBare(dir), handles: NewServer(nil, prometheus.NewRegistry()).handles, ctx: ctx, abort: func() {}}
}

func TestRequestsWithoutAHandlerAreCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		near, far := net.Pipe()
		defer near.Close()
		go near.Write(newPacket(packetClose, "unknown")) //nolint:errcheck // the read checks it
		account := fairshare.NewPool(fairshare.Cost{}, 1e-8).Open("mallory")
		if _, err := newSerialConn(fairshare.NewContext(ctx, account), far).awaitRequest(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("a request beyond the rate: %v, want it to wait", err)
		}
	})
}

func TestRequestsAreCharged(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		s := newPaidSession(ctx, dir, fairshare.NewPool(fairshare.Cost{}, 1e-8))
		_, err := s.stat("/")
		must(t, err)
		if _, err := s.stat("/"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a request in debt: %v, want it to wait", err)
		}
	})
}

func TestHandlesAreCharged(t *testing.T) {
	pool := fairshare.NewPool(fairshare.Cost{Bytes: 4 << 20, Files: 1 << 20}, 1)
	s := newPaidSession(t.Context(), t.TempDir(), pool)
	c := s.Containers[""]
	c.Mounts = nil
	for i := range 200 {
		c.Mounts = append(c.Mounts, fmt.Sprint("/", i, "/volume"))
	}
	s.Containers[""] = c
	var handles []*handle
	for h, err := s.open("/"); err == nil; h, err = s.open("/") {
		handles = append(handles, h)
	}
	if len(handles) == 0 || len(handles) > 10 {
		t.Errorf("%d listings of 200 entries are open in a share of 1 MiB", len(handles))
	}
	for _, h := range handles {
		must(t, h.Close())
	}
	if used, _ := pool.Usage(); used != (fairshare.Cost{}) {
		t.Errorf("%+v leaked", used)
	}
}
