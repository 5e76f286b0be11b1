//go:build linux

package agent

import (
	"net/netip"
	"testing"

	"trivet/internal/http/httpfilter"
	"trivet/node/traffic/forward"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fieldtest"
)

func TestInterceptFieldsReachTheRule(t *testing.T) {
	pod := &workload.Pod{Containers: []workload.Container{
		{Name: "first"},
		{Name: "x", Ports: []workload.Port{{Name: "x", Number: 80, Protocol: workload.TCP}}},
	}}
	takePort := func(in *nodev1.Intercept) {
		in.Protocol, in.TargetHost = "UDP", "127.0.0.1"
		in.HeaderFilters, in.PathFilters, in.Catch, in.Wiretap = nil, nil, nil, false
	}
	sharePort := func(in *nodev1.Intercept) {
		in.Protocol, in.TargetHost, in.Container, in.Replace = "TCP", "127.0.0.1", "first", false
		in.PathFilters, in.Catch.Statuses = []string{"/a"}, []string{"5xx"}
	}
	fieldtest.Conversion[nodev1.Intercept, forward.Rule]{
		Convert: func(in *nodev1.Intercept) (*forward.Rule, error) {
			rule, err := resolveRule(pod, in)
			return &rule, err
		},
		Samples: []func(*nodev1.Intercept){
			func(in *nodev1.Intercept) { takePort(in); in.Container = "" },
			sharePort,
			func(in *nodev1.Intercept) { sharePort(in); in.Catch = nil }, // a catch implies Wiretap
		},
		Unused: []string{
			"Namespace", "Workload", "OnlyPods", // select the pods
			"State", "Pods", "Bypassing", "LeaseUntil", // decide whether the rule is in effect, and what is reported
			"Reconnect", // concerns the connections that the rule does not get
			"Metadata",  // served to the application
		},
	}.Check(t)
}

// If Equal ignored a field, the node would keep an outdated rule.
func TestInterceptFieldsAreCompared(t *testing.T) {
	type result struct{ Equal bool }
	fillOpaque := func(r *forward.Rule) {
		r.Addr = netip.MustParseAddrPort("127.0.0.1:1")
		r.Filter, _ = httpfilter.Parse(nil, []string{"/a"})
	}
	full := fieldtest.Fill[forward.Rule]()
	fillOpaque(full)
	fieldtest.Conversion[forward.Rule, result]{
		Convert: func(in *forward.Rule) (*result, error) { return &result{in.Equal(*full)}, nil },
		Samples: []func(*forward.Rule){fillOpaque},
	}.Check(t)
}
