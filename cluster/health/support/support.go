//go:build linux

// Package support helps operators troubleshoot a server: it produces the files of
// a support bundle and applies log level overrides.
package support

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

// A File is one file of a support bundle, generated on demand. It must not contain
// secrets.
type File struct {
	Name     string
	Generate func() ([]byte, error)
}

// Contents generates the file. On failure it returns a description of the error,
// because a partial bundle is most useful when something is broken.
func (f File) Contents() []byte {
	data, err := f.Generate()
	if err != nil {
		return fmt.Appendf(nil, "not available: %v\n", err)
	}
	return data
}

// Process describes the running process of the server with the given ID.
func Process(id string, local membership.Local) File {
	return File{"process.json", func() ([]byte, error) {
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

// Config holds the server configuration. The file is empty if describe is nil.
func Config(describe func() []byte) File {
	return File{"config.yaml", func() ([]byte, error) {
		if describe == nil {
			return nil, nil
		}
		return describe(), nil
	}}
}

// Health holds the results of all health checks.
func Health(c *health.Checker) File {
	return File{"health.json", func() ([]byte, error) { return json.MarshalIndent(c.Checks(), "", "  ") }}
}

// Metrics holds all metrics in the Prometheus text format.
func Metrics(g prometheus.Gatherer) File {
	return File{"metrics.txt", func() ([]byte, error) {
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

// Log holds the most recent log records. The file is empty if recent is nil.
func Log(recent func() (lines []byte, dropped uint64)) File {
	return File{"log.jsonl", func() ([]byte, error) {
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
