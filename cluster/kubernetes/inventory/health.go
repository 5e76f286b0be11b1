//go:build linux

package inventory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/cluster/catalog"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

const (
	// Pings detect a hung API server, whose watches look like those of a quiet cluster.
	pingInterval = 2 * time.Second
	pingTimeout  = 5 * time.Second
	// apiServer is the key of the ping's result in Inventory.problems.
	apiServer = "API server"

	// A request waits up to loadTimeout for a server that has just started.
	loadTimeout  = 3 * time.Second
	loadInterval = 20 * time.Millisecond
)

var errLoading = errs.New(codes.Unavailable, kube.ReasonUnavailable, "workloads have not been loaded from the Kubernetes API server yet").
	WithHint("retry; if this persists, run `trivet doctor`")

// explain converts an error so that users do not take the server's RBAC for their own.
func explain(err error, verb string, r kubeapi.Resource) error {
	rule := kube.Rule{Verb: verb, Group: r.Group, Resource: r.Resource}
	switch {
	case apierrors.IsForbidden(err):
		return errs.New(codes.FailedPrecondition, kube.ReasonForbidden, "trivet's servers lack the RBAC rule %s", rule).
			WithHint("ask a cluster administrator to restore the servers' ClusterRole with `helm upgrade`")
	case apierrors.IsUnauthorized(err):
		return errs.New(codes.FailedPrecondition, kube.ReasonUnauthorized,
			"the Kubernetes API server rejected the token of trivet's server").
			WithHint("ask a cluster administrator to check the servers' ServiceAccount")
	}
	return kubeapi.Explain(err, rule)
}

func (v *Inventory) pingLoop(ctx context.Context) {
	services := v.cfg.Feeds.ListWatch(kubeapi.Services, metav1.NamespaceAll)
	for tick.Wait(ctx, pingInterval) == nil {
		pingCtx, cancel := context.WithTimeout(ctx, pingTimeout)
		_, err := services.ListWithContext(pingCtx, metav1.ListOptions{Limit: 1})
		cancel()
		v.setProblem(apiServer, explain(err, "list", kubeapi.Services))
	}
}

func (v *Inventory) setProblem(kind string, err error) {
	if errors.Is(err, context.Canceled) {
		return
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	switch failing := v.problems[kind] != nil && !errors.Is(v.problems[kind], errLoading); {
	case err != nil && !failing:
		v.cfg.Logger.Warn("Kubernetes objects are out of date", "source", kind, "err", err)
	case err == nil && failing:
		v.cfg.Logger.Info("Kubernetes objects are up to date again", "source", kind)
	}
	v.problems[kind] = err
}

// errLocked returns the first problem with a required source.
func (v *Inventory) errLocked() error {
	err := v.problems[apiServer]
	for _, s := range sources {
		if !s.optional {
			err = cmp.Or(err, v.problems[s.kind])
		}
	}
	return err
}

// checkCurrent returns an error if the required sources or the given kind are out of date.
func (v *Inventory) checkCurrent(kind string) error {
	v.mu.RLock()
	defer v.mu.RUnlock()
	return cmp.Or(v.errLocked(), v.problems[kind])
}

// Ready implements [catalog.Catalog].
func (v *Inventory) Ready(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	for {
		if err := v.checkCurrent(catalog.Pod); !errors.Is(err, errLoading) || retry.Sleep(ctx, loadInterval) != nil {
			return err
		}
	}
}

// Check reports whether the inventory is up to date. It is never critical, because an
// unready server would stop serving the established intercepts too.
func (v *Inventory) Check() health.Check {
	v.mu.RLock()
	defer v.mu.RUnlock()
	c := health.Check{Name: "workloads", Level: health.OK, Message: fmt.Sprintf("watching %d pods", len(v.graph.byKind[catalog.Pod]))}
	for _, kind := range slices.Sorted(maps.Keys(v.problems)) {
		switch err := v.problems[kind]; {
		case err != nil && c.Level == health.OK:
			c.Level, c.Message, c.Hint = health.Warning, errs.From(err).Message, errs.From(err).Hint
		case errs.Reason(err) == kube.ReasonForbidden && !strings.Contains(c.Message, errs.From(err).Message):
			c.Message += "; " + errs.From(err).Message
		}
	}
	return c
}
