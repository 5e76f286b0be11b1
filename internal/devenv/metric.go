package devenv

import (
	"context"
	"fmt"
	"net/http"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

// Metric returns the sum of a counter's or gauge's series at a server.
func (e *Env) Metric(ctx context.Context, server int, name string) (float64, error) {
	return Metric(ctx, e.admin[server], name)
}

// NodeMetric is Metric of the node.
func (e *Env) NodeMetric(ctx context.Context, name string) (float64, error) {
	return Metric(ctx, e.nodeAdmin, name)
}

// Metric returns the sum of a counter's or gauge's series at the admin address of a
// server or node.
func Metric(ctx context.Context, admin, name string) (float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+admin+"/metrics", http.NoBody)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, fmt.Errorf("metrics of %s: %w", admin, err)
	}
	defer resp.Body.Close()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(resp.Body)
	if err != nil {
		return 0, fmt.Errorf("metrics of %s: %w", admin, err)
	}
	family, ok := families[name]
	if !ok {
		return 0, fmt.Errorf("%s has no metric %s", admin, name)
	}
	sum := 0.0
	for _, m := range family.GetMetric() {
		sum += value(m)
	}
	return sum, nil
}

func value(m *dto.Metric) float64 { return m.GetCounter().GetValue() + m.GetGauge().GetValue() }
