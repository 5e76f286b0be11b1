//go:build !linux

package daemon

import (
	"context"
	"io"

	"trivet/internal/devenv/demo"
)

func startNatively(context.Context, devOptions, progressFunc) (*devCluster, error) {
	return nil, unsupportedError("dev --docker=false")
}

func demoNatively(context.Context, string, io.Writer) (*demo.Report, error) {
	return nil, unsupportedError("demo --docker=false")
}

func signalNatively(string, string) error { return unsupportedError("dev --docker=false") }
