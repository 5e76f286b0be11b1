//go:build linux

package carrierapi

import (
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	"trivet/cluster/catalog"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

const (
	// maxHostNamespaces bounds the list of incomplete namespaces in a response.
	maxHostNamespaces = 64
	// hostsMinInterval is the least time between two listings, which a change of any Service causes.
	hostsMinInterval = 500 * time.Millisecond
	// hostsMaxInterval is the longest time. Nothing announces a new grant, or a new port of a pod.
	hostsMaxInterval = 5 * time.Second
)

// WatchHosts streams the hosts of the namespaces that the caller may list.
func (s *Service) WatchHosts(req *carrierv1.WatchHostsRequest, stream grpc.ServerStreamingServer[carrierv1.WatchHostsResponse]) error {
	if req.GetNamespace() == "" {
		return errs.Errorf(codes.InvalidArgument, "namespace must not be empty")
	}
	ctx := stream.Context()
	sub, own := grants.Caller(ctx), grants.Request{Namespace: req.GetNamespace(), Verb: grants.List}
	if err := s.cfg.Access.Require(ctx, sub, own); err != nil {
		return err
	}
	s.cfg.Access.Hold(ctx, func(ctx context.Context) error { return s.cfg.Access.Check(ctx, sub, own) })
	changes := s.cfg.Catalog.Watch(catalog.Topic{Hosts: true})
	defer changes.Close()
	var sent *carrierv1.WatchHostsResponse
	for {
		switch next, err := s.listHosts(ctx, sub, req); {
		case err != nil:
			return err
		case !proto.Equal(next, sent):
			if err := stream.Send(next); err != nil {
				return err
			}
			sent = next
		}
		// Many Services can change at once, so pause before listing again.
		if err := retry.Sleep(ctx, hostsMinInterval); err != nil {
			return err
		}
		select {
		case <-changes.Changed():
		case <-time.After(hostsMaxInterval):
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			return errStopping
		}
	}
}

// listHosts fails rather than return less than the caller may see, so that a client keeps the
// names that it has.
func (s *Service) listHosts(
	ctx context.Context, sub grants.Subject, req *carrierv1.WatchHostsRequest,
) (*carrierv1.WatchHostsResponse, error) {
	if err := s.checkState(); err != nil {
		return nil, err
	}
	if err := s.cfg.Catalog.Ready(ctx); err != nil {
		return nil, err
	}
	visible, err := s.cfg.Access.Visible(ctx, sub)
	if err != nil {
		return nil, err
	}
	var list catalog.HostList
	others := slices.DeleteFunc(slices.Clone(s.cfg.Catalog.HostNamespaces()), func(namespace string) bool {
		return namespace == "" || namespace == req.GetNamespace() || !visible(namespace)
	})
	slices.Sort(others)
	namespaces := append([]string{req.GetNamespace()}, slices.Compact(others)...)
	// As in DNS, the name of the API server is never hidden.
	if authority, ok := s.cfg.Catalog.(catalog.Authority); ok && !slices.Contains(namespaces, "default") {
		authority.AddAPIServer(&list)
	}
	for _, namespace := range namespaces {
		if len(list.Incomplete) < maxHostNamespaces {
			s.cfg.Catalog.AddHosts(&list, namespace)
		}
	}
	domain := strings.TrimSuffix(s.cfg.Network().Domain(), ".")
	return &carrierv1.WatchHostsResponse{Domain: domain, Hosts: list.Hosts, IncompleteNamespaces: list.Incomplete}, nil
}
