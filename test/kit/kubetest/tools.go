//go:build linux

package kubetest

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// Tools locates the chart and the Kubernetes programs for a test that needs no whole cluster.
type Tools struct {
	source string
	paths  map[string]string
}

// FindTools returns [ErrUnsupported] if a program is missing. The working directory must be
// in trivet's source tree.
func FindTools(ctx context.Context) (Tools, error) {
	source, err := findSource(ctx)
	if err != nil {
		return Tools{}, err
	}
	out, err := output((&Cluster{source: source}).script(ctx, "programs"))
	if err != nil {
		return Tools{}, fmt.Errorf("%w: %w", ErrUnsupported, err)
	}
	t := Tools{source, map[string]string{}}
	for path := range strings.Lines(out) {
		path = strings.TrimSpace(path)
		t.paths[filepath.Base(path)] = path
	}
	return t, nil
}

// Path returns the path of etcd, kube-apiserver, kubectl or helm.
func (t Tools) Path(program string) string { return t.paths[program] }

// Chart returns the directory of the Helm chart.
func (t Tools) Chart() string { return filepath.Join(t.source, "deploy/helm/trivet") }

func findSource(ctx context.Context) (string, error) {
	source, err := output(exec.CommandContext(ctx, "go", "list", "-m", "-f", "{{.Dir}}", "trivet"))
	if err != nil {
		return "", fmt.Errorf("find trivet's source tree: %w", err)
	}
	return strings.TrimSpace(source), nil
}
