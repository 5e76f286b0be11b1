//go:build linux

package module

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/node/observe/pods"
	"trivet/node/observe/store"
	_ "trivet/test/kit/strict"
)

func TestFollowMarks(t *testing.T) {
	web := pods.Origin{Namespace: "shop", Workload: "web", Running: true}
	foreign := pods.Origin{Foreign: true, Running: true}
	ofWeb := func(cause store.Cause) []store.Gap {
		return []store.Gap{{Cause: cause, Scoped: true, Namespace: "shop", Workload: "web"}}
	}
	for name, tc := range map[string]struct {
		kind    ebpf.MarkKind
		origin  pods.Origin
		gaps    []store.Gap
		skipped bool
	}{
		"a workload loses events":     {ebpf.MarkLost, web, ofWeb(store.CauseKernel), false},
		"a workload is sampled":       {ebpf.MarkSampled, web, ofWeb(store.CauseSampled), false},
		"a workload is busy":          {ebpf.MarkBusy, web, nil, false},
		"the host loses events":       {ebpf.MarkLost, pods.Origin{}, []store.Gap{{Cause: store.CauseKernel, Scoped: true}}, false},
		"any pod may have lost them":  {ebpf.MarkLost, pods.Origin{Unknown: true}, []store.Gap{{Cause: store.CauseKernel}}, false},
		"a stranger loses events":     {ebpf.MarkLost, foreign, nil, true},
		"a stranger is busy":          {ebpf.MarkBusy, foreign, nil, true},
		"a stranger goes on":          {ebpf.MarkForeign, foreign, nil, true},
		"a stranger has ended":        {ebpf.MarkForeign, pods.Origin{Foreign: true}, nil, false},
		"it may not be a stranger":    {ebpf.MarkBusy, pods.Origin{Foreign: true, Running: true, Unknown: true}, nil, false},
		"a stranger joins a workload": {ebpf.MarkForeign, web, ofWeb(store.CauseJoined), false},
	} {
		skipped := tc.kind == ebpf.MarkForeign
		marks := []ebpf.Mark{{PID: 1, Kind: tc.kind}, {PID: 2, Kind: tc.kind}}
		gaps := followMarks(marks, func(uint64, uint32) pods.Origin { return tc.origin }, func(_ uint32, foreign bool) { skipped = foreign })
		if diff := cmp.Diff(tc.gaps, gaps); diff != "" || skipped != tc.skipped {
			t.Errorf("%s: skipped = %t, want %t; gaps (-want +got):\n%s", name, skipped, tc.skipped, diff)
		}
	}
}

func TestQuestionsPollEverySecond(t *testing.T) {
	manifests, err := modules.List()
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range manifests {
		b, err := new(Config).loadBuiltin(m.Name, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, table := range b.Manifest.Split() {
			if table.Poll != nil && table.Poll.Interval() != time.Second {
				t.Errorf("%s is polled every %s, want 1s", table.Name, table.Poll.Interval())
			}
		}
	}
	b, err := new(Config).loadBuiltin("runq-latency", map[string]string{"pid": "7"})
	if err != nil || b.Manifest.Params["pid"] != "7" {
		t.Errorf("with pid=7: %+v, %v", b, err)
	}
}
