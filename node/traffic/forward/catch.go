//go:build linux

package forward

import (
	"context"
	"fmt"
	"strings"
	"time"

	"trivet/node/traffic/httproute"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// maxHeldCopies is the number of a catch's copies that may wait for an absent client. A rare
// failure is worth that, but each also keeps its connection's memory.
const maxHeldCopies = 16

var unsearched = Warning{
	Message: "some responses were not searched to their end: " +
		"they exceed 1 MiB (4 MiB decompressed), have an unreadable encoding, or came too fast",
	Hint: "if the request that you want is not caught, select it with --route or -H",
}

// SendCaught implements httproute.Router.
func (r *requestRouter) SendCaught(ctx context.Context, to httproute.Destination, c *httproute.Caught) error {
	f, rr := r.forwarder, to.(*ruleRoute)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rr.route.interceptCtx, cancel)()
	began := time.Now()
	if err := f.awaitOwner(ctx, rr); err != nil {
		return err
	}
	// A request may outlast the intercept, and with it the owner's right to see it.
	if err := rr.route.interceptCtx.Err(); err != nil {
		return err
	}

	h := c.Header
	h.Age += int64(time.Since(began))
	_, h.Pod, _ = strings.Cut(r.pod.name, "/")
	h.Intercept, h.Port, h.Source = rr.Intercept, uint32(rr.Port.Number), r.caller.String()
	st, err := f.cfg.Carriers.Open(ctx, rr.Client, &carrierv1.Open{Target: &carrierv1.Open_Caught{Caught: h}})
	if err != nil {
		return err
	}
	defer st.Close()
	defer context.AfterFunc(ctx, func() { st.Reset(errStopped) })()
	f.cfg.Meter.countRequest(rr.Intercept)
	defer f.cfg.Meter.trackTunnel(rr.Intercept, func() (uint64, uint64) { return st.Stats().Out, 0 })()
	for _, part := range c.Parts {
		if len(part) == 0 {
			continue // the client may have closed the stream after the last byte
		}
		if _, err := st.Write(part); err != nil {
			return err
		}
	}
	return st.WaitAccepted(ctx)
}

// awaitOwner waits until the owner of a catch has a carrier.
func (f *Forwarder) awaitOwner(ctx context.Context, rr *ruleRoute) error {
	present, changed := f.Present(rr.Client)
	if present {
		return nil
	}
	defer rr.held.Add(-1)
	if rr.held.Add(1) > maxHeldCopies {
		return errOwnerAway
	}
	for ; !present; present, changed = f.Present(rr.Client) {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// warnPortTaken tells the owner of a catch that the application gets no requests.
func (r *requestRouter) warnPortTaken(rr *ruleRoute) {
	r.pod.Warn(rr.Target, Warning{
		Message: fmt.Sprintf("an intercept takes all of port %v, and a catch sees only the requests that the application answers",
			r.port()),
		Hint: "trivet list shows whose it is",
	})
}
