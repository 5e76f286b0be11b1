//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/log/loglevel"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Clients never undo a log level, so their levels last at most this long: in the whole cluster, which
// is also the default, and in a namespace. Operators are exempt.
const maxClusterLevelDuration, maxNamespaceLevelDuration = time.Hour, 24 * time.Hour

// SetLogLevel overrides a log level, optionally for a limited time. An empty level clears
// the override. It applies to all servers, nodes and agents if the caller has a grant in all
// namespaces, and otherwise to the agents of the caller's namespace.
func (s *Service) SetLogLevel(ctx context.Context, req *manager.LogLevelRequest) (*emptypb.Empty, error) {
	sub, keys, err := s.findLevelKeys(ctx)
	if err != nil {
		return nil, err
	}
	limit := maxNamespaceLevelDuration
	switch {
	case roles.Caller(ctx).Role == pki.RoleOperator:
		limit = 0
	case keys[0] == settings.KeyLogLevel:
		limit = maxClusterLevelDuration
	}
	value, err := encodeLevel(req, limit)
	if err != nil {
		return nil, err
	}
	for _, key := range keys {
		cmd := &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: key, Value: value}}}
		if value == nil {
			cmd.Op = &commandv1.Command_DeleteConfig{DeleteConfig: &commandv1.DeleteConfig{Key: key}}
		}
		if _, err := s.cfg.Core.Propose(ctx, sub.Identity, nil, cmd); err != nil {
			return nil, err
		}
	}
	return new(emptypb.Empty), nil
}

// encodeLevel returns the configuration value for req, or nil if req clears the override.
// limit is the longest duration, or 0 for any.
func encodeLevel(req *manager.LogLevelRequest, limit time.Duration) ([]byte, error) {
	if req.GetLogLevel() == "" {
		return nil, nil
	}
	name, _, err := loglevel.Parse(req.GetLogLevel())
	if err != nil {
		return nil, err
	}
	duration := req.GetDuration().AsDuration()
	switch {
	case duration < 0:
		return nil, errs.Errorf(codes.InvalidArgument, "duration %s is negative", duration)
	case limit > 0 && duration > limit:
		return nil, errs.Errorf(codes.InvalidArgument, "only operators may set this log level for more than %s", limit).
			WithHint("pass a shorter --duration")
	case limit > 0 && duration == 0:
		duration = maxClusterLevelDuration
	}
	level := settings.LogLevel{Level: name}
	if duration > 0 {
		level.Until = time.Now().Add(duration).UTC()
	}
	return level.Encode()
}

// findLevelKeys returns the caller and the log level keys, at least one, that its grants cover.
func (s *Service) findLevelKeys(ctx context.Context) (sub grants.Subject, keys []string, err error) {
	sub = sessionlessCaller(ctx)
	var listed []string
	if c := roles.Confined(ctx); c != nil && !c.AllowsAll() {
		listed = c.Namespaces
	}
	candidates := listed
	if sess := s.sessionOfConnection(ctx); sess.GetClient().GetNamespace() != "" {
		sub, candidates = sessions.Subject(ctx, sess), []string{sess.GetClient().GetNamespace()}
	}
	everywhere := grants.Request{Verb: grants.Use}
	if roles.Caller(ctx).Role == pki.RoleOperator || s.cfg.Access.Check(ctx, sub, everywhere) == nil {
		return sub, []string{settings.KeyLogLevel}, nil
	}
	if len(candidates) == 0 {
		return sub, []string{settings.KeyLogLevel}, s.cfg.Access.Require(ctx, sub, everywhere)
	}
	for _, ns := range candidates {
		switch err = s.cfg.Access.Require(ctx, sub, grants.Request{Namespace: ns, Verb: grants.Use}); {
		case grants.IsDenied(err):
		case err != nil:
			return sub, nil, err
		case !slices.Contains(listed, ns) && len(s.cfg.Catalog.List(ns)) == 0:
			// Configuration keys are limited, so a client must not be able to invent namespaces.
			err = refusef("namespace %s has no workloads", ns).WithHint("connect to another namespace")
		default:
			keys = append(keys, settings.NamespaceLogLevel(ns))
		}
	}
	if len(keys) == 0 {
		refusal := errs.From(err)
		alternative := cmp.Or(refusal.Hint, "ask an operator")
		return sub, nil, refusal.WithHint("pass --local-only to set the level of your own daemons, or %s", alternative)
	}
	return sub, keys, nil
}

// logLevelKeys returns the configuration keys that apply to the agent id, most specific
// first.
func logLevelKeys(root *fsm.Root, id pki.ID) (keys []string) {
	add := func(ns, workload string) {
		keys = append(keys, settings.AgentLogLevel(ns, workload), settings.NamespaceLogLevel(ns))
	}
	switch id.Role {
	case pki.RoleAgent:
		// <namespace>/<kind>/<workload>/<pod uid>
		if part := strings.Split(id.Name, "/"); len(part) >= 3 {
			add(part[0], part[2])
		}
	case pki.RoleNode:
		keys = append(keys, settings.NodeLogLevel(id.Name))
	default:
		// An agent without a certificate is known by its address.
		for row := range root.SessionsOf(id.String()) {
			if a := row.GetAgent(); a != nil {
				add(a.GetNamespace(), a.GetName())
			}
		}
	}
	return append(keys, settings.KeyLogLevel)
}

// WatchLogLevel streams the log level and its remaining duration. Expiry is not
// sent: agents time it themselves so that it works without a manager.
func (s *Service) WatchLogLevel(_ *emptypb.Empty, stream grpc.ServerStreamingServer[manager.LogLevelRequest]) error {
	caller := roles.Caller(stream.Context())
	identity := caller.String()
	changesLevel := func(e fsm.Event) bool { return mayChangeLogLevel(e, identity) }
	w, root, end, err := s.startWatch(stream, "", 0)
	defer end()
	if err != nil {
		return err
	}
	expiry := time.NewTimer(0)
	defer expiry.Stop()
	var sent settings.LogLevel
	for {
		now := time.Now()
		level := settings.LogLevelOf(root, now, logLevelKeys(root, caller)...)
		// An empty level is sent only to cancel a level that has not expired on the agent.
		if level != sent && (level.Level != "" || sent.ActiveAt(now)) {
			if err := stream.Send(toLogLevelRequest(level, now)); err != nil {
				return err
			}
		}
		sent = level
		expiry.Stop()
		if left := sent.Remaining(now); left > 0 {
			expiry.Reset(left)
		}
		if root, err = w.nextEvent(expiry.C, changesLevel); err != nil {
			return err
		}
	}
}

// mayChangeLogLevel reports whether e changes a log level, or an upstream session of identity.
func mayChangeLogLevel(e fsm.Event, identity string) bool {
	if e.Table == fsm.TableSessions {
		return eitherRow(e, func(row *commandv1.SessionRow) bool { return row.GetUpstream() && row.GetIdentity() == identity })
	}
	return e.Table == fsm.TableConfig && settings.IsLogLevel(e.Key)
}

func toLogLevelRequest(level settings.LogLevel, now time.Time) *manager.LogLevelRequest {
	msg := &manager.LogLevelRequest{LogLevel: level.Level}
	if !level.Until.IsZero() {
		msg.Duration = durationpb.New(level.Remaining(now))
	}
	return msg
}

// nextEvent waits until the state has a matching change or at fires.
func (w *watch) nextEvent(at <-chan time.Time, matches func(fsm.Event) bool) (*fsm.Root, error) {
	for {
		select {
		case <-at:
			return w.s.cfg.Core.Root(), nil
		case <-w.cur.Wait():
		case <-w.ctx.Done():
			return nil, w.ctx.Err()
		case <-w.s.cfg.Stopping:
			return nil, errStopping
		}
		b := w.cur.Next()
		if b.Resync || slices.ContainsFunc(b.Events, matches) {
			return b.Root, nil
		}
	}
}
