//go:build linux

package podstream

import (
	"fmt"
	"strings"
	"testing"

	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

func TestDescribeEnvironment(t *testing.T) {
	c := workload.NewContainer("app", nil, map[string]string{
		"A": "1", "EXCLUDED": "x", "AWS_KEY": "\uFFFD", "AWS_a/b": "x", "HUGE": strings.Repeat("x", maxEnvironment), "MANGLED": "\uFFFD",
	}, nil)
	info := describeEnvironment(c, &carrierv1.AdmitPodStreamResponse{ExcludedVariables: []string{"EXCLUDED"}, WithheldVariables: []string{"AWS_*"}})
	if got := fmt.Sprintf("%.20s", info.GetEnvironment()); got != "[A=1]" || !strings.Contains(fmt.Sprint(info.GetWarnings()), `"HUGE, MANGLED"`) {
		t.Errorf("environment = %s with warnings %q", got, info.GetWarnings())
	}
}
