// Package metricdoc compares docs/reference/metrics.md with the metrics that processes
// expose.
package metricdoc

import (
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

const prefix = "trivet_"

// runtimes lists the prefixes of standard Go and process metrics, which are not
// documented.
var runtimes = []string{
	prefix + "node_traffic_go_", prefix + "node_traffic_process_", prefix + "node_debug_go_", prefix + "node_debug_process_",
	prefix + "node_modules_go_", prefix + "node_modules_process_",
}

// Section headings in docs/reference/metrics.md.
const (
	Servers    = "Servers"
	Nodes      = "Nodes"
	Debug      = "Nodes that can be debugged"
	Modules    = "Nodes that run modules"
	Containers = "Containers"
)

// Metric is a metric's type and sorted label names.
type Metric struct {
	Type   string
	Labels []string
}

func (m Metric) String() string { return fmt.Sprintf("%s %v", m.Type, m.Labels) }

var (
	rowPattern   = regexp.MustCompile("(?m)^\\| `([a-z0-9_]+)` \\| ([a-z]+) \\|([^|]*)\\| ([^|]+) \\|$")
	labelPattern = regexp.MustCompile("`([a-z_]+)`")
)

// Documented returns the metrics listed in one section of file, by name.
func Documented(file, section string) (map[string]Metric, error) {
	raw, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read metrics reference: %w", err)
	}
	_, text, ok := strings.Cut(string(raw), "\n## "+section+"\n")
	if !ok {
		return nil, fmt.Errorf("%s has no section %q", file, section)
	}
	text, _, _ = strings.Cut(text, "\n## ")
	out := make(map[string]Metric)
	for _, r := range rowPattern.FindAllStringSubmatch(text, -1) {
		m := Metric{Type: r[2]}
		for _, l := range labelPattern.FindAllStringSubmatch(r[3], -1) {
			m.Labels = append(m.Labels, l[1])
		}
		slices.Sort(m.Labels)
		if _, dup := out[r[1]]; dup {
			return nil, fmt.Errorf("%s lists %s twice", file, r[1])
		}
		out[r[1]] = m
	}
	return out, nil
}

// Exposed returns trivet's metrics in the given /metrics responses, by name.
func Exposed(bodies ...io.Reader) (map[string]Metric, error) {
	labels, types := make(map[string]map[string]bool), make(map[string]string)
	for _, body := range bodies {
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(body)
		if err != nil {
			return nil, fmt.Errorf("read metrics: %w", err)
		}
		for name, f := range families {
			if !needsDocumentation(name) {
				continue
			}
			types[name] = strings.ToLower(dto.MetricType_name[int32(f.GetType())])
			if labels[name] == nil {
				labels[name] = make(map[string]bool)
			}
			addLabelNames(labels[name], f)
		}
	}
	out := make(map[string]Metric, len(types))
	for name, kind := range types {
		out[name] = Metric{Type: kind, Labels: slices.Sorted(maps.Keys(labels[name]))}
	}
	return out, nil
}

func needsDocumentation(name string) bool {
	isRuntime := slices.ContainsFunc(runtimes, func(r string) bool { return strings.HasPrefix(name, r) })
	return strings.HasPrefix(name, prefix) && !isRuntime
}

func addLabelNames(names map[string]bool, f *dto.MetricFamily) {
	for _, m := range f.GetMetric() {
		for _, l := range m.GetLabel() {
			names[l.GetName()] = true
		}
	}
}

// Compare returns a sorted description of each difference.
func Compare(documented, exposed map[string]Metric) []string {
	var out []string
	for name, m := range exposed {
		switch d, ok := documented[name]; {
		case !ok:
			out = append(out, fmt.Sprintf("%s (%v) is exposed but not documented", name, m))
		case d.Type != m.Type || !slices.Equal(d.Labels, m.Labels):
			out = append(out, fmt.Sprintf("%s is documented as %v but exposed as %v", name, d, m))
		}
	}
	for name := range documented {
		if _, ok := exposed[name]; !ok {
			out = append(out, fmt.Sprintf("%s is documented but not exposed", name))
		}
	}
	slices.Sort(out)
	return out
}
