//go:build linux

package bench

import (
	"encoding/xml"
	"strings"
	"testing"
)

func TestPlot(t *testing.T) {
	absolute := Target{Name: "failed", Want: "<= 0"}
	var out strings.Builder
	if err := Plot(&out, []Target{absolute}); err == nil {
		t.Error("Plot() without a ratio succeeded")
	}
	if err := Plot(&out, []Target{absolute, {Name: "CPU vs. etcd", Want: "<= 2", Got: 0.5, Met: true}}); err != nil {
		t.Fatal(err)
	}
	if err := xml.Unmarshal([]byte(out.String()), new(struct{})); err != nil {
		t.Error(err)
	}
	for part, want := range map[string]string{"bar": `width="65"`, "peer": `d="M130 18`, "limit": `d="M260 0`} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the %s is not at %s:\n%s", part, want, &out)
		}
	}
}
