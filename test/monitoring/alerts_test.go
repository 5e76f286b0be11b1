package monitoring

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"
)

const (
	rulesFile = "../../deploy/helm/trivet/monitoring/alerts.yaml"
	casesFile = "testdata/alerts_test.yaml"
)

type rule struct {
	Alert, Expr string // Alert is empty in a recording rule
	Annotations map[string]string
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func readRules(t *testing.T) []rule {
	t.Helper()
	var file struct{ Groups []struct{ Rules []rule } }
	if err := yaml.Unmarshal([]byte(readFile(t, rulesFile)), &file); err != nil || len(file.Groups) != 1 {
		t.Fatalf("got %d groups, error %v; the chart expects one", len(file.Groups), err)
	}
	return file.Groups[0].Rules
}

func TestEveryAlertHasCases(t *testing.T) {
	var file struct {
		Tests []struct {
			Cases []struct {
				AlertName string
				Want      []any `json:"exp_alerts"`
			} `json:"alert_rule_test"`
		}
	}
	if err := yaml.Unmarshal([]byte(readFile(t, casesFile)), &file); err != nil {
		t.Fatal(err)
	}
	firing, quiet := make(map[string]int), make(map[string]int)
	for _, test := range file.Tests {
		for _, c := range test.Cases {
			if len(c.Want) > 0 {
				firing[c.AlertName]++
			} else {
				quiet[c.AlertName]++
			}
		}
	}
	for _, r := range readRules(t) {
		if r.Alert != "" && (firing[r.Alert] == 0 || quiet[r.Alert] == 0) {
			t.Errorf("%s fires in %d cases and is quiet in %d; want both", r.Alert, firing[r.Alert], quiet[r.Alert])
		}
	}
}

func TestEveryAlertHasRunbookEntry(t *testing.T) {
	entries := make(map[string]string)
	for section := range strings.SplitSeq(readFile(t, "../../docs/guides/runbook.md"), "\n## ") {
		title, text, _ := strings.Cut(section, "\n")
		entries["docs/guides/runbook.md#"+strings.ToLower(strings.ReplaceAll(title, " ", "-"))] = text
	}
	for _, r := range readRules(t) {
		if url := r.Annotations["runbook_url"]; r.Alert != "" && !strings.Contains(entries[url], "`"+r.Alert+"`") {
			t.Errorf("runbook entry %q is missing or does not mention %s", url, r.Alert)
		}
	}
}

// Other tests compare the metrics reference with running processes.
func TestMetricsAreStable(t *testing.T) {
	reference, metric := readFile(t, "../../docs/reference/metrics.md"), regexp.MustCompile(`trivet_\w+`)
	for _, r := range readRules(t) {
		for _, name := range metric.FindAllString(r.Expr, -1) {
			if !regexp.MustCompile("\n\\| `" + name + "` .*Stable").MatchString(reference) {
				t.Errorf("metric %s in %s is not documented as stable", name, r.Expr)
			}
		}
	}
}
