//go:build linux

// This file helps operators troubleshoot a server: it produces the files of
// a support bundle and applies log level overrides.

package doctor

import (
	"bytes"
	"encoding/json"
	"fmt"
	"runtime"
	"runtime/debug"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"trivet/cluster/consensus/membership"
	"trivet/cluster/health"
)

// A BundleFile is one file of a support bundle, generated on demand. It must not contain
// secrets.
type BundleFile struct {
	Name     string
	Generate func() ([]byte, error)
}

// Contents generates the file. On failure it returns a description of the error,
// because a partial bundle is most useful when the server is broken.
func (f BundleFile) Contents() []byte {
	data, err := f.Generate()
	if err != nil {
		return fmt.Appendf(nil, "not available: %v\n", err)
	}
	return data
}

// DescribeProcess returns a file that describes the running process of the server with the given ID.
func DescribeProcess(id string, local membership.Local) BundleFile {
	return BundleFile{"process.json", func() ([]byte, error) {
		fields := map[string]any{
			"name": local.Identity.Name, "id": id, "bootId": local.BootID, "version": local.Version, "startedAt": local.Started,
			"now": time.Now(), "go": runtime.Version(), "cpus": runtime.NumCPU(), "goroutines": runtime.NumGoroutine(),
		}
		if info, ok := debug.ReadBuildInfo(); ok {
			fields["build"] = info.Settings
		}
		return json.MarshalIndent(fields, "", "  ")
	}}
}

// DescribeConfig returns a file with the server configuration. The file is empty if describe is nil.
func DescribeConfig(describe func() []byte) BundleFile {
	return BundleFile{"config.yaml", func() ([]byte, error) {
		if describe == nil {
			return nil, nil
		}
		return describe(), nil
	}}
}

// DescribeHealth returns a file with the results of all health checks.
func DescribeHealth(c *health.Checker) BundleFile {
	return BundleFile{"health.json", func() ([]byte, error) { return json.MarshalIndent(c.Checks(), "", "  ") }}
}

// DescribeMetrics returns a file with all metrics in the Prometheus text format.
func DescribeMetrics(g prometheus.Gatherer) BundleFile {
	return BundleFile{"metrics.txt", func() ([]byte, error) {
		families, err := g.Gather()
		if err != nil {
			return nil, err
		}
		var buf bytes.Buffer
		for _, f := range families {
			if _, err := expfmt.MetricFamilyToText(&buf, f); err != nil {
				return nil, err
			}
		}
		return buf.Bytes(), nil
	}}
}

// DescribeLog returns a file with the most recent log records. The file is empty if recent is nil.
func DescribeLog(recent func() (lines []byte, dropped uint64)) BundleFile {
	return BundleFile{"log.jsonl", func() ([]byte, error) {
		if recent == nil {
			return nil, nil
		}
		lines, dropped := recent()
		if dropped > 0 {
			lines = append(fmt.Appendf(nil, "{\"msg\":\"%d older records omitted\"}\n", dropped), lines...)
		}
		return lines, nil
	}}
}
