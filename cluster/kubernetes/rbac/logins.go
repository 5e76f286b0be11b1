//go:build linux

package rbac

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"golang.org/x/time/rate"
	rbacv1 "k8s.io/api/rbac/v1"

	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/retry"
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
	// Writing bytesPerPass of subjects counts as a further pass. That keeps the writes to etcd at
	// about 130 KiB/s, however often the bindings change.
	bytesPerPass = 32 << 10
)

// anonymous lists the subjects that stand for callers without credentials.
var anonymous = []string{rbacv1.UserKind + "/system:anonymous", rbacv1.GroupKind + "/system:unauthenticated"}

// LoginConfig configures [Reviewer.BindLogins]. All fields are required.
type LoginConfig struct {
	// Namespace is that of the servers.
	Namespace string
	// Verbs lists the verbs on workloads that trivet knows.
	Verbs    []string
	IsLeader func() bool
	Logger   *slog.Logger
}

// BindLogins lets exactly those log in to whom some binding gives a rule of trivet. It keeps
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
		last        []rbacv1.Subject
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
		if !slices.Equal(subjects, last) {
			chargeWrite(passes, subjects)
		}
		last, lastOmitted = subjects, omitted
		switch err := r.setLoginSubjects(ctx, cfg.Namespace, subjects); {
		case err == nil:
			bound = generation
		case ctx.Err() == nil:
			cfg.Logger.Warn("failed to update who may log in; retrying", "err", err, "hint", errs.From(err).Hint)
			r.bindings.awaitChange(ctx, generation)
		}
	}
}

// chargeWrite delays the next passes in proportion to the size of subjects.
func chargeWrite(passes *rate.Limiter, subjects []rbacv1.Subject) {
	size := 0
	for _, s := range subjects {
		size += len(s.Name) + subjectOverhead
	}
	for range size / bytesPerPass {
		passes.Reserve()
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
	if err := r.client.Get(ctx, resource, "", kube.LoginClusterRole, &clusterWide); err != nil || slices.Equal(clusterWide.Subjects, subjects) {
		return err
	}
	clusterWide.Subjects = subjects
	return r.client.Update(ctx, resource, "", clusterWide.Name, &clusterWide)
}

// listGrantees returns the sorted subjects that have one of verbs or a role of trivet, and
// the number that exceed maxSubjectBytes. Namespaces share that limit equally, so the
// bindings of one cannot displace those of another.
func (b *bindings) listGrantees(verbs []string) (subjects []rbacv1.Subject, omitted int) {
	byNamespace := map[string][]string{}
	for _, binding := range append(b.local.list(), b.clusterWide.list()...) {
		if _, ok := b.findRule(binding, verbs); ok || b.grantsRole(binding) {
			byNamespace[binding.Namespace] = append(byNamespace[binding.Namespace], binding.subjects...)
		}
	}
	// A subject's rank is the number of bytes that its namespace needs to include it.
	ranks := map[string]int{}
	for _, keys := range byNamespace {
		slices.Sort(keys)
		used := 0
		for _, key := range slices.Compact(keys) {
			used += measureSubject(key)
			if used > maxSubjectBytes {
				omitted++ // ranking all of them could take seconds
				continue
			}
			ranks[key] = min(used, cmp.Or(ranks[key], used))
		}
	}
	for _, key := range anonymous {
		delete(ranks, key)
	}
	used := 0
	for _, key := range slices.SortedFunc(maps.Keys(ranks), func(x, y string) int { return cmp.Or(ranks[x]-ranks[y], cmp.Compare(x, y)) }) {
		used += measureSubject(key)
		if used > maxSubjectBytes {
			break
		}
		kind, name, _ := strings.Cut(key, "/")
		subjects = append(subjects, rbacv1.Subject{APIGroup: rbacv1.GroupName, Kind: kind, Name: name})
	}
	slices.SortFunc(subjects, func(x, y rbacv1.Subject) int { return cmp.Or(cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Name, y.Name)) })
	return subjects, omitted + len(ranks) - len(subjects)
}

// measureSubject returns the bytes that a subject adds to an update, which is sent as JSON.
func measureSubject(key string) int {
	quoted, _ := json.Marshal(key) // any string can be encoded
	return len(quoted) - len(`""`) + subjectOverhead
}

// grantsRole reports whether binding grants the viewer, debug or operator role.
func (b *bindings) grantsRole(binding *entry) bool {
	role := b.findRole(binding)
	return role != nil && role.usesRole && binding.Namespace == ""
}
