package client

import (
	"context"
	"net"
	"slices"
	"strings"

	"trivet/internal/http/appapi"
	"trivet/internal/http/httpfilter"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// ServeAPI serves /consume-here and /intercept-info to local queue consumers until ctx is
// done, and closes the listeners. They should be on loopback addresses, at
// [InterceptStatus.APIPort].
//
// A consumer is told to take the messages that the pods leave to the session's active
// intercepts, and the messages that its wiretaps select. With the header
// X-Telepresence-Caller-Intercept-Id, it asks for only one of them.
func (s *Session) ServeAPI(ctx context.Context, listeners ...net.Listener) error {
	return appapi.Serve(ctx, s.lookupMessage, listeners...)
}

func (s *Session) lookupMessage(m *appapi.Message) appapi.Info {
	// An ID is SESSION:NAME, and a process keeps its ID when the session is replaced.
	caller := m.Caller[strings.LastIndexByte(m.Caller, ':')+1:]
	for _, share := range s.listShares(caller) {
		if share.takes(m) {
			return appapi.Info{Intercepted: true, ClientSide: true}
		}
	}
	return appapi.Info{ClientSide: true}
}

// listShares returns the shares of the active intercepts, or only of the named one.
func (s *Session) listShares(name string) (shares []*messageShare) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, it := range s.intercepts {
		selected := name == "" || name == it.spec.Name
		if selected && it.stage == stageActive && it.share != nil {
			shares = append(shares, it.share)
		}
	}
	return shares
}

// A messageShare is the part of a workload's messages that an intercept takes. It is
// immutable.
type messageShare struct {
	// own has an entry for each port. The entries of other intercepts in preceding are tried first.
	own, preceding []portFilter
}

type portFilter struct {
	port   uint16
	filter *httpfilter.Filter
}

// newMessageShare returns nil if the workload does not use the API, or for a catch.
func newMessageShare(spec InterceptSpec, info *sessionv1.Intercept) *messageShare {
	if info.GetApiPort() == 0 || spec.Catch != nil {
		return nil
	}
	share := &messageShare{}
	filter, _ := httpfilter.Parse(spec.Filter.headerFilters(), spec.Filter.Paths) // Validate has accepted it
	for _, p := range info.GetPorts() {
		share.own = append(share.own, portFilter{uint16(p.GetNumber()), filter})
	}
	if !spec.hasPorts() {
		share.own = []portFilter{{0, filter}}
	}
	for _, r := range info.GetPreceding() {
		// Pods route nothing by an invalid filter.
		if filter, err := httpfilter.Parse(r.GetHeaderFilters(), r.GetPathFilters()); err == nil {
			share.preceding = append(share.preceding, portFilter{uint16(r.GetPort()), filter})
		}
	}
	return share
}

func (s *messageShare) takes(m *appapi.Message) bool {
	matches := func(f portFilter) bool { return m.Matches(f.port, f.filter) }
	return slices.ContainsFunc(s.own, matches) && !slices.ContainsFunc(s.preceding, matches)
}
