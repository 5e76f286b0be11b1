//go:build linux

package bench

import (
	"fmt"
	"os"
	"testing"

	"sigs.k8s.io/yaml"
)

func TestNeighbourUsesChartsRequest(t *testing.T) {
	var chart struct {
		Node struct {
			Resources struct{ Requests struct{ CPU string } }
		}
	}
	values, err := os.ReadFile("../deploy/helm/trivet/values.yaml")
	if err == nil {
		err = yaml.Unmarshal(values, &chart)
	}
	if got, want := chart.Node.Resources.Requests.CPU, fmt.Sprint(nodeMillicores, "m"); got != want {
		t.Errorf("the chart requests %q (%v), but the benchmark measures %s", got, err, want)
	}
}
