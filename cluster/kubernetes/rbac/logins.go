//go:build linux

package rbac

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"time"

	"golang.org/x/time/rate"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/util/sets"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/timing/retry"
)

const (
	// maxSubjectBytes keeps a binding well below etcd's default limit of 1.5 MiB. It fits
	// about 5,000 subjects, each of which takes its name and subjectOverhead.
	maxSubjectBytes = 512 << 10
	subjectOverhead = 64
	// loginPoll is how often BindLogins looks for changes in memory.
	loginPoll = 50 * time.Millisecond
	// Rate (per second) and burst of its passes over all bindings.
	bindRate, bindBurst = 2, 10
	bindRetry           = 5 * time.Second
)

// anonymous lists the subjects that stand for callers without credentials.
var anonymous = []string{rbacv1.UserKind + "/system:anonymous", rbacv1.GroupKind + "/system:unauthenticated"}

// LoginConfig configures [Reviewer.BindLogins]. All fields are required.
type LoginConfig struct {
	// Namespace is the namespace of the servers.
	Namespace string
	// Verbs lists the verbs on workloads that trivet knows.
	Verbs    []string
	IsLeader func() bool
	Logger   *slog.Logger
}

// BindLogins lets exactly those users log in to whom some binding gives a rule of trivet. It keeps
// them the subjects of the RoleBinding and the ClusterRoleBinding named [kube.LoginClusterRole]
// until ctx is done, and requires a concurrent call to Run.
//
// Signing requests and port-forwards cost Kubernetes storage and memory, so the chart grants
// them to nobody, and a namespace's RoleBinding cannot grant them.
func (r *Reviewer) BindLogins(ctx context.Context, cfg LoginConfig) {
	passes := rate.NewLimiter(bindRate, bindBurst)
	var (
		bound       uint64 // the generation that the bindings reflect
		lastOmitted int
	)
	for retry.Sleep(ctx, loginPoll) == nil {
		generation := r.bindings.generation.Load()
		if !cfg.IsLeader() {
			bound = 0
			continue
		}
		if generation == bound || !r.bindings.hasSynced() || !passes.Allow() {
			continue
		}
		subjects, omitted := r.bindings.listGrantees(cfg.Verbs)
		if omitted > 0 && lastOmitted == 0 {
			cfg.Logger.Warn("too many subjects have grants; some cannot log in", "omitted", omitted,
				"hint", "bind groups instead of users, or list their groups in the chart's value login.groups")
		}
		lastOmitted = omitted
		switch err := r.setLoginSubjects(ctx, cfg.Namespace, subjects); {
		case err == nil:
			bound = generation
		case ctx.Err() == nil:
			cfg.Logger.Warn("failed to update who may log in; retrying", "err", err, "hint", errs.From(err).Hint)
			r.bindings.awaitChange(ctx, generation)
		}
	}
}

// awaitChange returns when generation is out of date, or after bindRetry.
func (b *bindings) awaitChange(ctx context.Context, generation uint64) {
	ctx, cancel := context.WithTimeout(ctx, bindRetry)
	defer cancel()
	for b.generation.Load() == generation {
		if retry.Sleep(ctx, loginPoll) != nil {
			return
		}
	}
}

func (r *Reviewer) setLoginSubjects(ctx context.Context, namespace string, subjects []rbacv1.Subject) error {
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	// A client needs the ClusterRole first and waits for it, so that one is bound last.
	var local rbacv1.RoleBinding
	resource := rbacv1.SchemeGroupVersion.WithResource("rolebindings")
	if err := r.client.Get(ctx, resource, namespace, kube.LoginClusterRole, &local); err != nil {
		return err
	}
	if !slices.Equal(local.Subjects, subjects) {
		local.Subjects = subjects
		if err := r.client.Update(ctx, resource, namespace, local.Name, &local); err != nil {
			return err
		}
	}
	var clusterWide rbacv1.ClusterRoleBinding
	resource = rbacv1.SchemeGroupVersion.WithResource("clusterrolebindings")
	if err := r.client.Get(ctx, resource, "", kube.LoginClusterRole, &clusterWide); err != nil {
		return err
	}
	if slices.Equal(clusterWide.Subjects, subjects) {
		return nil
	}
	clusterWide.Subjects = subjects
	return r.client.Update(ctx, resource, "", clusterWide.Name, &clusterWide)
}

// listGrantees returns the sorted subjects that have one of verbs or a role of trivet, and
// the number that exceed maxSubjectBytes.
func (b *bindings) listGrantees(verbs []string) (subjects []rbacv1.Subject, omitted int) {
	keys := sets.New[string]()
	for _, binding := range append(b.local.list(), b.clusterWide.list()...) {
		if _, ok := b.findRule(binding, verbs); ok || b.grantsRole(binding) {
			keys.Insert(binding.subjects...)
		}
	}
	keys.Delete(anonymous...)
	used := 0
	for _, key := range sets.List(keys) {
		used += len(key) + subjectOverhead
		if used > maxSubjectBytes {
			break
		}
		kind, name, _ := strings.Cut(key, "/")
		subjects = append(subjects, rbacv1.Subject{APIGroup: rbacv1.GroupName, Kind: kind, Name: name})
	}
	return subjects, len(keys) - len(subjects)
}

// grantsRole reports whether binding grants the viewer, debug or operator role.
func (b *bindings) grantsRole(binding *entry) bool {
	role := b.findRole(binding)
	return role != nil && role.usesRole && binding.Namespace == ""
}
