package compat

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/tunnel"
)

func (f *fake) firstIs(t *testing.T, code Code) {
	t.Helper()
	if f, err := ParseFrame((<-f.out).GetPayload()); err != nil || f.Code != code {
		t.Errorf("%v, %v; want %v", f, err, code)
	}
}

func infoWithin(timeout time.Duration) StreamInfo {
	si := infoFor(1)
	si.DialTimeout = timeout
	return si
}

func TestTimeOfADial(t *testing.T) {
	for _, c := range []struct{ asked, want time.Duration }{{0, dialTimeout}, {-1, dialTimeout}, {time.Second, time.Second}, {time.Hour, maxDial}} {
		var left time.Duration
		dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
			end, _ := ctx.Deadline()
			left = time.Until(end)
			return nil, errors.New("no")
		}
		s := newFake()
		err := new(Dialer).Serve(t.Context(), s, Server, infoWithin(c.asked), dial)
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != tunnel.ReasonRejected {
			t.Errorf("%v", err)
		}
		s.firstIs(t, CodeDialReject)
		if left > c.want || left < c.want/2 {
			t.Errorf("asked for %s: %s, want about %s", c.asked, left, c.want)
		}
	}
}

func TestDialledConnectionsAreBounded(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	var dialled atomic.Int64
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		dialled.Add(1)
		return tunnel.SystemDial(ctx, network, ln.Addr().String())
	}
	d := &Dialer{MaxOpen: 2}
	open := make([]*fake, 2)
	results := make(chan error, len(open))
	for i := range open {
		open[i] = newFake()
		go func() { results <- d.Serve(t.Context(), open[i], Server, infoWithin(time.Second), dial) }()
		open[i].firstIs(t, CodeDialOK)
	}
	third := newFake()
	if err := d.Serve(t.Context(), third, Server, infoWithin(time.Second), dial); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("the third connection: %v", err)
	}
	third.firstIs(t, CodeDialReject)
	for _, s := range open {
		s.Abort() // the client is gone
	}
	for range open {
		<-results
	}
	if s := d.Stats(); s.Open != 0 || s.Reached != 2 || s.Refused != 1 || dialled.Load() != 2 {
		t.Errorf("%+v, dialled %d", s, dialled.Load())
	}
}
