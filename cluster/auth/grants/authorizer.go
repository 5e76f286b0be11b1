//go:build linux

package grants

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"k8s.io/utils/lru"

	"trivet/cluster/audit"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxNameBytes is more than any valid name has.
const maxNameBytes = 512

// maxAllowed bounds the users whose last allowed request is remembered.
const maxAllowed = 8192

// Core is the part of the engine that this package uses.
type Core interface {
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	Staleness() time.Duration
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// RBAC reports the permissions of Kubernetes users. See rbac.Reviewer.
type RBAC interface {
	Check(context.Context, kubeapi.User, kube.Rule) (bool, error)
	Recheck(ctx context.Context, node string, user kubeapi.User, rule kube.Rule) (bool, error)
	Candidates(ctx context.Context, user kubeapi.User, verbs []string) ([]kube.Rule, error)
	Rules(ctx context.Context, user kubeapi.User, verb string) ([]kube.Rule, error)
}

// Config configures an Authorizer.
type Config struct {
	Core Core
	// RBAC and OwnNamespace are set on Kubernetes.
	RBAC         RBAC
	OwnNamespace string
	// Upstream is nil if the server has no upstream port.
	Upstream *roles.Confinement
	// AllowWithoutPolicies gives enrolled users every verb while no policy exists.
	AllowWithoutPolicies bool
	IsLeader             func() bool
	Audit                *audit.Log
	Logger               *slog.Logger
}

// An Authorizer decides requests and ends access that is no longer allowed. It is safe
// for concurrent use.
type Authorizer struct {
	cfg     Config
	allowed *lru.Cache // time at which RBAC last allowed a request, by kubeapi.User
	// rechecked is when Run last completed a round.
	rechecked atomic.Pointer[time.Time]

	mu       sync.Mutex
	round    context.Context // done when access must be checked again; guarded by mu
	endRound context.CancelFunc
	leased   map[*heldStream]bool // the streams that end with the lease; guarded by mu
}

// New returns an Authorizer. The caller must call Run.
func New(cfg Config) *Authorizer {
	a := &Authorizer{cfg: cfg, allowed: lru.New(maxAllowed), endRound: func() {}, leased: make(map[*heldStream]bool)}
	a.rechecked.Store(new(time.Now()))
	a.startRound()
	return a
}

// Check returns nil if sub may perform req. The result does not depend on whether the
// namespace or the workload exists. An error that does not satisfy [IsDenied] means that
// the answer is unknown.
func (a *Authorizer) Check(ctx context.Context, sub Subject, req Request) error {
	if req.Verb == List && sub.isReader() {
		if err := a.CheckRole(ctx, sub); !IsDenied(err) {
			return err
		}
	}
	if err := a.checkLocal(a.cfg.Core.Root(), sub, req); !errors.Is(err, errNeedsRBAC) {
		return err
	}
	switch ok, err := a.reviewRequest(ctx, sub.User, req); {
	case err != nil:
		return err
	case !ok:
		return deniedByRBAC(sub, req)
	}
	a.allowed.Add(sub.User, time.Now())
	return nil
}

var errNeedsRBAC = errors.New("RBAC decides")

// checkLocal decides req without the API server or returns errNeedsRBAC.
func (a *Authorizer) checkLocal(root *fsm.Root, sub Subject, req Request) error {
	if err := checkDenyList(root, sub); err != nil {
		return err
	}
	// The names would otherwise reach the API server and the logs.
	if len(req.Namespace) > maxNameBytes || len(req.Workload) > maxNameBytes {
		return errs.Errorf(codes.InvalidArgument, "the name of a namespace or workload may have at most %d bytes", maxNameBytes)
	}
	if sub.Upstream && !a.manages(sub, req.Namespace) {
		return NotManaged(req.Namespace)
	}
	if req.Namespace != "" && req.Namespace == a.cfg.OwnNamespace {
		// No policy can open trivet's own namespace.
		return reservedNamespace(req.Namespace)
	}
	switch p := findPolicy(root, sub, req); {
	case p != nil && !allows(p, req.Verb):
		return deniedByPolicy(p, req)
	case a.usesRBAC(sub):
		// A policy can only restrict a Kubernetes user.
		return errNeedsRBAC
	case p != nil:
		return nil
	case sub.Upstream && req.Verb == Replace && a.withholdsReplace():
		return errUpstreamReplace
	case sub.Upstream, a.cfg.AllowWithoutPolicies && root.Len(fsm.TablePolicies) == 0:
		// The confinement above is an upstream client's grant. Development clusters are open until
		// their first policy.
		return nil
	case root.Len(fsm.TablePolicies) == 0:
		return deniedByDefault(sub, req).WithMeta(errs.KeyNoPolicies, "true")
	}
	return deniedByDefault(sub, req)
}

// usesRBAC reports whether sub is a Kubernetes user, whose grants come from RBAC.
func (a *Authorizer) usesRBAC(sub Subject) bool { return sub.User != "" && a.cfg.RBAC != nil }

// manages reports whether an upstream client is confined to a set that includes namespace.
func (a *Authorizer) manages(sub Subject, namespace string) bool {
	if c := a.cfg.Upstream; c != nil && c.Clients {
		return c.Allows(namespace)
	}
	return namespace != "" && namespace == sub.Home
}

// withholdsReplace reports whether upstream clients lack the verb Replace by default. A server
// that serves no such clients keeps the decision of the one that created the intercept.
func (a *Authorizer) withholdsReplace() bool {
	c := a.cfg.Upstream
	return c != nil && c.Clients && !c.AllowReplace
}

// findPolicy returns the policy that decides req, or nil.
func findPolicy(root *fsm.Root, sub Subject, req Request) *commandv1.PolicyRow {
	if req.Verb != List {
		return root.PolicyFor(sub.Identity, req.Namespace, req.Workload)
	}
	return root.FirstPolicy(sub.Identity, req.Namespace, func(p *commandv1.PolicyRow) bool {
		return allows(p, List) || fsm.CoversWorkload(p, "")
	})
}

func allows(p *commandv1.PolicyRow, verb Verb) bool {
	switch verb {
	case Steal:
		return p.GetAllowSteal()
	case Copy:
		return p.GetAllowCopy()
	case Replace:
		return p.GetAllowReplace()
	case Connect:
		return p.GetAllowConnect()
	case Env:
		return p.GetAllowEnv()
	case Files:
		return p.GetAllowFiles()
	case Observe:
		return p.GetAllowObserve()
	case Use, List:
		return slices.ContainsFunc(grantable, func(v Verb) bool { return allows(p, v) })
	}
	return false
}

// CheckRole returns nil if sub still has the role in its certificate.
func (a *Authorizer) CheckRole(ctx context.Context, sub Subject) error {
	if err := checkDenyList(a.cfg.Core.Root(), sub); err != nil {
		return err
	}
	role := sub.role()
	if sub.User == "" || role == pki.RoleClient {
		return nil
	}
	if ok, err := a.review(ctx, sub.User, kube.RoleRule(string(role))); ok || err != nil {
		return err
	}
	return kube.RoleDenied(sub.username(), string(role))
}

// A Scope reports whether a subject may list a namespace. An answer does not change. The empty
// name tests for a grant that is not limited to particular namespaces.
type Scope func(namespace string) bool

// Visible is Check with the verb List for all namespaces at once. It makes one review for
// each namespace in which the user has a binding.
func (a *Authorizer) Visible(ctx context.Context, sub Subject) (Scope, error) {
	if sub.isReader() {
		if err := a.CheckRole(ctx, sub); !IsDenied(err) {
			return func(string) bool { return true }, err
		}
	}
	bound, err := a.findBoundNamespaces(ctx, sub.User)
	if err != nil {
		return nil, err
	}
	var known sync.Map
	return func(namespace string) bool {
		if ok, found := known.Load(namespace); found {
			return ok.(bool)
		}
		// A watch can keep its scope for a long time, so that must not keep a state.
		err := a.checkLocal(a.cfg.Core.Root(), sub, Request{Namespace: namespace, Verb: List})
		granted := bound[""] || bound[namespace] // a cluster-wide binding has no namespace
		ok := err == nil || (errors.Is(err, errNeedsRBAC) && granted)
		known.Store(namespace, ok)
		return ok
	}, nil
}
