//go:build linux

package supervisor

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/nftables"
	"trivet/node/traffic/steal/sklookup"
)

// StealAuto selects the best supported steal backend.
const StealAuto = "auto"

// Backend describes the steal backend that a node uses.
type Backend struct {
	// Name is one of the steal.Name constants.
	Name string `json:"name"`
	// Reason explains why it is not sk_lookup.
	Reason string `json:"reason,omitempty"`
	// TablePrefix prefixes the table names. It is set only for nftables.
	TablePrefix string `json:"tablePrefix,omitempty"`
}

// chooseBackend returns the steal backend for mode and, unless that is sk_lookup,
// the reason. It fails if mode names an unsupported backend.
func chooseBackend(mode string) (backend, reason string, err error) {
	probes := []struct {
		backend, hint string
		probe         func() error
	}{
		{steal.NameSkLookup, "run as root on Linux 5.9 or newer", sklookup.Probe},
		{steal.NameNFTables, "run as root on a kernel with nftables redirect support", nftables.Probe},
	}
	var reasons []error
	for _, p := range probes {
		if mode != StealAuto && mode != p.backend {
			continue
		}
		err := p.probe()
		switch {
		case err == nil:
			return p.backend, fallbackReason(mode, reasons), nil
		case !errors.Is(err, errors.ErrUnsupported):
			return "", "", err
		case mode == p.backend:
			return "", "", errs.Errorf(codes.FailedPrecondition, "steal backend %s: %w", p.backend, err).
				WithHint("%s, or set steal: auto and give the ports listen and app addresses", p.hint)
		}
		reasons = append(reasons, err)
	}
	return steal.NameProxy, fallbackReason(mode, reasons), nil
}

// fallbackReason explains why sk_lookup is not in use, or returns "" if it is.
func fallbackReason(mode string, reasons []error) string {
	if mode != StealAuto {
		if mode == steal.NameSkLookup {
			return ""
		}
		return "configured to use " + mode
	}
	if len(reasons) == 0 {
		return ""
	}
	return errors.Join(reasons...).Error()
}

// tablePrefix returns the prefix of a node's nftables tables. It is stable across
// restarts and differs between nodes on one machine.
func tablePrefix(stateDir string) string {
	return fmt.Sprintf("trivet-%08x-", crc32.ChecksumIEEE([]byte(stateDir)))
}

// removeStaleTables deletes tables left by a crash. They no longer redirect
// anything, so a failure is not fatal.
func removeStaleTables(ctx context.Context, tables string, logger *slog.Logger) {
	switch n, err := nftables.Sweep(ctx, tables); {
	case errors.Is(err, errors.ErrUnsupported), errors.Is(err, fs.ErrPermission):
		// An earlier run could not have created tables either.
	case err != nil:
		logger.Warn("failed to remove stale nftables tables", "tables", tables+"*", "err", err)
	case n > 0:
		logger.Info("removed stale nftables tables", "tables", n)
	}
}
