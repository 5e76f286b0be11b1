//go:build linux

package logtree

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/proto/metropolis/logentry"
)

func describeLeveled(e *logentry.LogEntry) string {
	l := e.GetLeveled()
	return fmt.Sprint(e.GetDn(), " ", l.GetTimestamp().GetSeconds(), " ", l.GetSeverity(), " ", l.GetLocation(), " ", strings.Join(l.GetLines(), "|"))
}

func TestKernelLinesAppearOnce(t *testing.T) {
	const first, second = "<6>[    1.000000] booted\n", "<3>[  100.500000] Killed process 7\n"
	tree := New(Config{})
	var s KernelSource
	// The fourth poll follows dmesg --clear, and the last line's clock is far behind.
	for i, log := range []string{first, first, first + second, "", "<12>[    5.000000] later\n"} {
		s.appendNew(tree, []byte(log), time.Unix(int64(1099+i), 0), time.Duration(99+i)*time.Second)
	}
	r := tree.Read(Filter{DN: KernelDN}, Everything)
	defer r.Close()
	b, _ := r.Backlog(100, 1<<20)
	var got []string
	for _, e := range b.Entries {
		got = append(got, describeLeveled(e))
	}
	want := []string{
		"root.kernel 1001 INFO unknown:0 booted",
		"root.kernel 1100 ERROR unknown:0 Killed process 7",
		"root.kernel 1103 WARNING unknown:0 entries may be missing: the kernel's log has overflowed or was cleared",
		"root.kernel 1102 WARNING unknown:0 later",
	}
	if !slices.Equal(got, want) {
		t.Errorf("entries = %q, want %q", got, want)
	}
}

func TestJournalEntries(t *testing.T) {
	for _, tt := range []struct{ fields, want string }{
		{
			`"_SYSTEMD_UNIT": "kubelet.service", "PRIORITY": "6", "MESSAGE": "E0102 15:04:05.000006     812 pod.go:42] failed"`,
			"journal.kubelet 9 ERROR pod.go:42 failed",
		},
		{
			`"_SYSTEMD_UNIT": "containerd.service", "MESSAGE": "time=\"x\" level=warning msg=slow"`,
			`journal.containerd 9 WARNING unknown:0 time="x" level=warning msg=slow`,
		},
		{
			`"_SYSTEMD_UNIT": "init.scope", "UNIT": "k3s.service", "PRIORITY": "3", "MESSAGE": "Failed to start"`,
			"journal.k3s 9 ERROR unknown:0 Failed to start",
		},
		{
			`"_SYSTEMD_UNIT": "kubelet.service", "MESSAGE": [104, 105, 255]`,
			"journal.kubelet 9 INFO unknown:0 hi\uFFFD",
		},
		{
			`"_SYSTEMD_UNIT": "kubelet.service", "MESSAGE": ["a","b"]`,
			`journal.kubelet 9 INFO unknown:0 ["a","b"]`,
		},
	} {
		var e journalEntry
		if err := json.Unmarshal([]byte(`{"__REALTIME_TIMESTAMP": "9000001", `+tt.fields+"}"), &e); err != nil {
			t.Fatal(err)
		}
		if got := describeLeveled(e.convert()); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.fields, got, tt.want)
		}
	}
}
