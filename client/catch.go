package client

import (
	"cmp"
	"context"
	"net/netip"
	"path"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/http/httpcatch"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// A Catch selects the exchanges of a workload that satisfy all of its conditions.
// The nodes decide, so no other exchange leaves them. The zero value selects failed requests.
type Catch struct {
	// Statuses lists the accepted statuses: codes such as "503", classes such as "5xx", gRPC
	// codes such as "UNAVAILABLE", and "failed". 5xx includes the gRPC codes that blame the
	// server, and responses that the application drops. "failed" adds the other gRPC errors, and
	// requests whose caller gives up before any response.
	Statuses []string
	// SlowerThan, if positive, is the time to the response's last byte that must be exceeded.
	// An exchange that goes on for another 3 seconds is delivered unfinished.
	SlowerThan time.Duration
	// ResponseText, if set, must occur in the response's decompressed body, or in its gRPC
	// message. An [EventWarning] reports responses that are too large to search.
	ResponseText string
	// Limit, if positive, is the number of exchanges after which the session ignores the exchanges of
	// all its catches.
	Limit int
	// Paced leaves matches on the nodes while the reader of the session's events is behind, so that the
	// store keeps each exchange until the next call of [Session.Next] after its event.
	Paced bool
}

// String describes the conditions, as in "status 5xx". It is empty if they are invalid.
func (c *Catch) String() string {
	condition, _ := httpcatch.Parse(c.toProto())
	return condition.String()
}

// toProto returns nil if c is nil.
func (c *Catch) toProto() *nodev1.Catch {
	switch {
	case c == nil:
		return nil
	case len(c.Statuses) == 0 && c.SlowerThan == 0 && c.ResponseText == "":
		return &nodev1.Catch{Statuses: []string{httpcatch.Failed}}
	}
	return &nodev1.Catch{Statuses: c.Statuses, SlowerThan: int64(c.SlowerThan), ResponseText: c.ResponseText}
}

func (s InterceptSpec) validateCatch() error {
	if s.Catch != nil && (s.Replace || s.LocalPort != 0 || len(s.ExtraPorts) > 0) {
		return errs.Errorf(codes.InvalidArgument, "intercept %q: a catch has one port of the workload, and no local process", s.Name)
	}
	if _, err := httpcatch.Parse(s.Catch.toProto()); err != nil {
		return errs.Errorf(codes.InvalidArgument, "%w", err).WithHint(httpcatch.SyntaxHint)
	}
	return nil
}

// receiveCaught stores the exchange on st and emits EventCaught. The node counts a copy that
// is not accepted as dropped.
func (f *forwarder) receiveCaught(ctx context.Context, st *carrier.Stream) {
	defer st.Close()
	defer context.AfterFunc(ctx, func() { st.Reset(nil) })()
	header := st.Request().GetCaught()
	it, _ := f.s.interceptByID(header.GetIntercept())
	if it == nil || it.spec.Catch == nil {
		st.Reset(errs.New(codes.NotFound, tunnel.ReasonRejected, "the session has no such catch"))
		return
	}
	var size int64
	var err error
	if it.spec.Catch.Paced {
		size, err = f.s.backlog.admit(ctx, header)
	}
	if err != nil {
		return
	}
	defer func() { f.s.backlog.release(size) }()
	caught, err := capture.ReadCaught(header, st)
	if err != nil {
		st.Reset(errs.New(codes.InvalidArgument, tunnel.ReasonRejected, "%v", err))
		return
	}
	st.Accept()
	if limit := it.spec.Catch.Limit; limit > 0 && f.caught.Add(1) > int64(limit) {
		return
	}
	from, _ := netip.ParseAddrPort(header.GetSource()) // it is only displayed
	// The destination is named as an intercept of the same workload would, so that one can get the
	// replay. A copy may overtake the manager's description.
	status := it.Status()
	to := capture.Destination{
		Namespace: it.spec.Namespace,
		Workload:  cmp.Or(status.Workload, path.Base(it.spec.Workload)),
		Port:      int(header.GetPort()),
	}
	if len(status.Ports) > 0 {
		to.Port = status.Ports[0].Number
	}
	id := f.s.opts.Capture.Add(capture.Origin{Destination: to, Intercept: it.spec.Name, From: from, Pod: header.GetPod()}, caught)
	f.s.backlog.add(id, size)
	size = 0
	it.emit(Event{Kind: EventCaught, From: from, ID: id, Start: time.Unix(0, header.GetStart())})
}
