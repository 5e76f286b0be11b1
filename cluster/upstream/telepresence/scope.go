//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/sessions"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// requireUnlessOperator guards administrative RPCs that the contract offers to clients.
func (s *Service) requireUnlessOperator(ctx context.Context, sess *commandv1.SessionRow, ns string, workloads ...string) error {
	if roles.Caller(ctx).Role == pki.RoleOperator {
		return nil
	}
	if len(workloads) == 0 {
		workloads = []string{""}
	}
	for _, name := range workloads {
		if err := s.cfg.Sessions.Require(ctx, sess, ns, name, grants.Use); err != nil {
			return err
		}
	}
	return nil
}

// namespaces is the set of namespaces that a watch covers.
type namespaces struct {
	// names is sorted. It is unused if scope is set.
	names []string
	scope grants.Scope
	// seen holds the answers of scope that the watch has relied on.
	seen *sync.Map
}

func (n namespaces) has(ns string) bool {
	if n.scope == nil {
		return slices.Contains(n.names, ns)
	}
	// A namespace that the watch has excluded must stay out, because its cache key omits it.
	ok := n.scope(ns)
	first, _ := n.seen.LoadOrStore(ns, ok)
	return ok && first.(bool)
}

// included returns the sorted namespaces that the watch has included so far.
func (n namespaces) included() (names []string) {
	if n.scope == nil {
		return n.names
	}
	for ns, ok := range n.seen.Range {
		if ok.(bool) {
			names = append(names, ns.(string))
		}
	}
	slices.Sort(names)
	return names
}

// String lists the included namespaces, for use in cache keys.
func (n namespaces) String() string { return fmt.Sprintf("%q", n.included()) }

// admitWatch combines [Service.session] and [Service.watchNamespaces].
func (s *Service) admitWatch(
	ctx context.Context, info *manager.SessionInfo, kind commandv1.SessionKind, names ...string,
) (*commandv1.SessionRow, namespaces, error) {
	row, err := s.session(ctx, info, kind)
	if err != nil {
		return nil, namespaces{}, err
	}
	in, err := s.watchNamespaces(ctx, row, names...)
	return row, in, err
}

// watchNamespaces authorizes a watch and ends it when the caller loses access. An empty
// name means the session's namespace or, if it has none, all that the caller may list.
func (s *Service) watchNamespaces(ctx context.Context, row *commandv1.SessionRow, names ...string) (namespaces, error) {
	own := cmp.Or(row.GetClient().GetNamespace(), row.GetAgent().GetNamespace())
	for i, name := range names {
		names[i] = cmp.Or(name, own)
	}
	slices.Sort(names)
	names = slices.Compact(names)
	switch {
	case row.GetAgent() != nil:
		// An agent has no grants, and sees only its own namespace.
		err := checkManaged(ctx, names...)
		return namespaces{names: slices.DeleteFunc(names, func(ns string) bool { return ns != own })}, err
	case slices.Contains(names, ""):
		return s.watchVisible(ctx, sessions.Subject(ctx, row))
	}
	for _, ns := range names {
		if err := s.cfg.Sessions.Require(ctx, row, ns, "", grants.List); err != nil {
			return namespaces{}, err
		}
	}
	sub := sessions.Subject(ctx, row)
	s.cfg.Access.Hold(ctx, func(ctx context.Context) error { return s.findDenial(ctx, sub, names) })
	return namespaces{names: names}, nil
}

// findDenial returns an error if sub definitely may not list one of the namespaces.
func (s *Service) findDenial(ctx context.Context, sub grants.Subject, names []string) error {
	denial := make(chan error, len(names))
	grants.CheckEach(names, func(ns string) {
		if err := s.cfg.Access.Check(ctx, sub, grants.Request{Namespace: ns, Verb: grants.List}); grants.IsDenied(err) {
			denial <- err
		}
	})
	close(denial)
	return <-denial
}

// watchVisible returns the namespaces that sub may list, and ends the watch when a change
// of access makes its results wrong.
func (s *Service) watchVisible(ctx context.Context, sub grants.Subject) (namespaces, error) {
	scope, err := s.cfg.Access.Visible(ctx, sub)
	if err != nil {
		return namespaces{}, err
	}
	var latest atomic.Value
	latest.Store(scope)
	in := namespaces{scope: func(ns string) bool { return latest.Load().(grants.Scope)(ns) }, seen: new(sync.Map)}
	s.cfg.Access.Hold(ctx, func(ctx context.Context) error {
		if err := s.findDenial(ctx, sub, in.included()); err != nil {
			return err
		}
		scope, err := s.cfg.Access.Visible(ctx, sub)
		if err != nil {
			return err
		}
		latest.Store(scope)
		for ns, was := range in.seen.Range {
			if scope(ns.(string)) != was.(bool) {
				return errs.New(codes.Aborted, grants.ReasonChanged, "your access to namespace %s changed", ns).
					WithHint("start the watch again")
			}
		}
		return nil
	})
	return in, nil
}
