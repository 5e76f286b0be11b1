//go:build linux

// This file applies the chart's values that change without a restart.
//
// The chart writes them to a ConfigMap, which every server watches. The leader copies them to
// the replicated state, so that they hold while the API server is down and reach running
// sessions as any other change of the configuration does.

package cluster

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/utils/ptr"

	"trivet/cluster/consensus/engine"
	"trivet/cluster/kubernetes/feed"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/tick"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// configMap and its key are in deploy/helm/trivet/templates/values.yaml.
	configMap, podEgressKey = "trivet-values", "podEgress"
	// compareInterval is how often the leader compares the value with the state, both in memory.
	compareInterval = 250 * time.Millisecond
)

// podEgressCore is the subset of [engine.Engine] that a podEgressSetter uses.
type podEgressCore interface {
	Root() *fsm.Root
	Propose(ctx context.Context, identity string, req *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error)
}

// podEgressSetter keeps [settings.KeyChartPodEgress] equal to the chart's value podEgress.
type podEgressSetter struct {
	core     podEgressCore
	isLeader func() bool
	// value is nil while it is unknown, so that a server without a watch writes nothing stale.
	value atomic.Pointer[string]
}

// Run follows the ConfigMap in trivet's namespace until ctx is done. Without the ConfigMap, the value is empty.
func (p *podEgressSetter) Run(ctx context.Context, feeds *feed.Client, namespace string) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	wg.Go(func() { p.newFeed(namespace).Run(ctx, feeds) })
	for tick.Wait(ctx, compareInterval) == nil {
		if p.isLeader() {
			p.store(ctx)
		}
	}
}

func (p *podEgressSetter) newFeed(namespace string) feed.Feed[string] {
	var latest string
	set := func(value *string) {
		latest = ptr.Deref(value, "")
		p.value.Store(ptr.To(latest))
	}
	return feed.Feed[string]{
		Resource: kubeapi.ConfigMaps, Namespace: namespace, Name: configMap,
		Trim:    func(o runtime.Object) *string { return ptr.To(o.(*corev1.ConfigMap).Data[podEgressKey]) },
		Update:  func(_ types.NamespacedName, value *string) { set(value) },
		Replace: func(all []*string) { set(cmp.Or(all...)) },
		Report: func(_ string, err error) {
			p.value.Store(nil)
			if err == nil {
				set(&latest)
			}
		},
	}
}

// store proposes the value if it is valid and the state has a different value.
func (p *podEgressSetter) store(ctx context.Context) {
	defer panics.Recover(nil) // the next round tries again
	value := p.value.Load()
	row, _ := p.core.Root().Config(settings.KeyChartPodEgress)
	if value == nil || *value == string(row.GetValue()) || p.parse() != nil {
		return
	}
	put := &commandv1.PutConfig{Key: settings.KeyChartPodEgress, Value: []byte(*value)}
	// After a failure, the next comparison tries again.
	_, _ = p.core.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: put}})
}

func (p *podEgressSetter) parse() error {
	_, err := settings.ParsePodEgress([]byte(ptr.Deref(p.value.Load(), "")))
	return err
}

// Check warns of an invalid value.
func (p *podEgressSetter) Check() health.Check {
	c := health.Check{Name: "chart values", Level: health.OK, Message: "valid"}
	if err := p.parse(); err != nil {
		c.Level, c.Message, c.Hint = health.Warning, errs.From(err).Message+"; the previous list still applies", errs.From(err).Hint
	}
	return c
}
