package modules

import (
	"maps"
	"slices"
	"testing"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

// TestBundles checks that each built-in module names its pod, runs without privileges on
// any supported kernel, and describes its parameters to "trivet module inspect".
func TestBundles(t *testing.T) {
	t.Parallel()
	if len(Names()) == 0 {
		t.Fatal("Names() is empty")
	}
	listed, err := List()
	if err != nil {
		t.Fatal(err)
	}
	for i, name := range Names() {
		t.Run(name, func(t *testing.T) {
			b, err := Bundle(name)
			if err != nil {
				t.Fatal(err)
			}
			m := b.Manifest
			if m.Name != name || m.Privileged || len(m.Metrics) == 0 {
				t.Errorf("got %+v, want the directory's name, no privileges and a metric", m)
			}
			if listed[i].Name != name || listed[i].Description != m.Description {
				t.Errorf("List() has %+v, want the bundle's name and description", listed[i])
			}
			roles := []rowset.Role{rowset.RoleCgroup, rowset.RolePID}
			if name == "packet-drop" {
				roles = roles[:1] // a packet has no process
			}
			for _, role := range roles {
				if s := m.Schema(); s.IndexRole(role) < 0 || s.IndexRole(role) != s.Index(string(role)) {
					t.Errorf("column %s does not have that role: %v", role, s)
				}
			}
			for _, p := range m.Programs {
				portable := p.Attach == modbundle.BTFTracepoint || p.Attach == modbundle.RawTracepoint ||
					p.Attach == modbundle.Perf || p.Attach == modbundle.Iterator || p.IsUprobe()
				replaceable := slices.ContainsFunc(m.Programs, func(other modbundle.Program) bool { return other.FallbackFor == p.Name })
				if (!portable && !replaceable) || p.Optional {
					t.Errorf("got %+v, want a required program that needs neither kprobes nor tracefs", p)
				}
			}
			checkParamHelp(t, b)
		})
	}
}

func checkParamHelp(t *testing.T, b *modbundle.Bundle) {
	t.Helper()
	spec, err := bpfobject.Parse(b.Objects[modbundle.AnyArchitecture])
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, p := range bpfobject.Params(spec) {
		want = append(want, p.Name)
	}
	slices.Sort(want)
	if got := slices.Sorted(maps.Keys(b.Manifest.ParamHelp)); !slices.Equal(got, want) {
		t.Errorf("paramHelp describes %v, want %v", got, want)
	}
}
