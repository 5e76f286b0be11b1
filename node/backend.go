package node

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
)

// choose returns how connections are stolen here, and if not by sk_lookup, why. It
// fails when what the configuration insists on does not work.
func choose(mode string) (backend, why string, err error) {
	probes := []struct {
		backend, hint string
		probe         func() error
	}{
		{steal.NameSkLookup, "run as root on Linux 5.9 or newer", steal.Probe},
		{steal.NameNFTables, "run as root on a kernel with nftables and its redirect", steal.ProbeRedirect},
	}
	var reasons []error
	for _, p := range probes {
		if mode != StealAuto && mode != p.backend {
			continue
		}
		err := p.probe()
		switch {
		case err == nil:
			return p.backend, reason(mode, reasons), nil
		case !errors.Is(err, errors.ErrUnsupported):
			return "", "", err
		case mode == p.backend:
			return "", "", errs.New(codes.FailedPrecondition, "STEAL_UNSUPPORTED", "steal by %s: %w", p.backend, err).
				WithHint("%s, or set steal: auto and give the ports listen and app addresses", p.hint)
		}
		reasons = append(reasons, err)
	}
	return steal.NameProxy, reason(mode, reasons), nil
}

// reason says why it is not sk_lookup; empty if nothing stands in its way.
func reason(mode string, reasons []error) string {
	if mode != StealAuto {
		if mode == steal.NameSkLookup {
			return ""
		}
		return "the configuration asks for " + mode
	}
	if len(reasons) == 0 {
		return ""
	}
	return errors.Join(reasons...).Error()
}

// tablesOf is what the names of a node's nftables tables begin with: the same in its
// next life, another one for every node of the machine.
func tablesOf(stateDir string) string {
	return fmt.Sprintf("trivet-%08x-", crc32.ChecksumIEEE([]byte(stateDir)))
}

// sweep removes what a life of the node that did not end in order has left. Nothing is
// redirected by it any more, so that a failure is no reason to end.
func sweep(ctx context.Context, tables string, logger *slog.Logger) {
	switch n, err := steal.SweepRedirects(ctx, tables); {
	case errors.Is(err, errors.ErrUnsupported), errors.Is(err, fs.ErrPermission):
		// Who may not look could not have left any.
	case err != nil:
		logger.Warn("rules of an earlier life of this node may be left", "tables", tables+"*", "err", err)
	case n > 0:
		logger.Info("rules of an earlier life of this node were removed", "tables", n)
	}
}
