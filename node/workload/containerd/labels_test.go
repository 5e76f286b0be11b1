//go:build linux

package containerd

import (
	"fmt"
	"maps"
	"testing"
)

func TestLabelsOfPodsAreNotKept(t *testing.T) {
	want := map[string]string{criPodUID: "u", criPodNamespace: "shop", LabelWorkload: "web"}
	labels := maps.Clone(want)
	for i := range 100 {
		labels[fmt.Sprint("label", i)], labels[fmt.Sprint(LabelPort, i)] = "x", "80"
	}
	if got := trimLabels(labels); !maps.Equal(got, want) {
		t.Errorf("trimLabels kept %v, want %v", got, want)
	}
}
