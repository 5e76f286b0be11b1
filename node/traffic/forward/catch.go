package forward

import (
	"context"
	"fmt"
	"strings"

	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/httproute"
)

// SendCaught implements httproute.Router.
func (r *requestRouter) SendCaught(ctx context.Context, to httproute.Destination, c *httproute.Caught) error {
	f, rr := r.forwarder, to.(*ruleRoute)
	if rr.route.away.Load() {
		return errOwnerAway
	}
	// A request may outlast the intercept, and with it the owner's right to see it.
	if err := rr.route.interceptCtx.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rr.route.interceptCtx, cancel)()

	h := c.Header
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

// warnPortTaken tells the owner of a catch that the application gets no requests.
func (r *requestRouter) warnPortTaken(rr *ruleRoute) {
	r.pod.Warn(rr.Target, Warning{
		Message: fmt.Sprintf("an intercept takes all of port %v, and a catch sees only the requests that the application answers", r.port()),
		Hint:    "trivet intercept why shows whose it is",
	})
}
