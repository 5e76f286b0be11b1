//go:build linux

package cluster

import (
	"context"
	"errors"
	"testing"

	"k8s.io/apimachinery/pkg/types"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/health"
	commandv1 "trivet/proto/trivet/command/v1"
)

type machine struct {
	*fsm.Machine
	writes uint64
}

func (m *machine) Propose(_ context.Context, _ string, _ *engine.Request, cmd *commandv1.Command) (*commandv1.Result, error) {
	m.writes++
	cmd.Version = fsm.CommandVersion
	_, err := m.Apply(fsm.Position{Index: m.writes, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	return nil, err
}

func TestPodEgress(t *testing.T) {
	m := &machine{Machine: fsm.New(fsm.Options{})}
	p := &podEgressSetter{core: m}
	f := p.newFeed("trivet")
	set := func(value string) { f.Update(types.NamespacedName{}, &value) }
	const one, two = "192.0.2.0/24", "192.0.2.0/24,198.51.100.0/24"
	for _, step := range []struct {
		name   string
		do     func()
		want   string
		writes uint64
		level  string
	}{
		{"no ConfigMap", func() { f.Replace(nil) }, "", 0, health.OK},
		{"set", func() { set(one) }, one, 1, health.OK},
		{"unchanged", func() { set(one) }, one, 1, health.OK},
		{"invalid", func() { set("192.0.2.1/24") }, one, 1, health.Warning},
		{"possibly stale", func() { set(two); f.Report("watch", errors.New("refused")) }, one, 1, health.OK},
		{"watching again", func() { f.Report("watch", nil) }, two, 2, health.OK},
		{"deleted", func() { f.Update(types.NamespacedName{}, nil) }, "", 3, health.OK},
	} {
		step.do()
		p.store(t.Context())
		row, _ := m.Root().Config(settings.KeyChartPodEgress)
		if got, level := string(row.GetValue()), p.Check().Level; got != step.want || m.writes != step.writes || level != step.level {
			t.Errorf("%s: %q after %d writes, %s; want %q after %d, %s", step.name, got, m.writes, level, step.want, step.writes, step.level)
		}
	}
}
