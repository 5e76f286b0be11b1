//go:build linux

package daemon

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/output/render"
)

// checkTimeout is the default timeout of "--check ready".
const checkTimeout = 2 * time.Second

// Values of --check.
const (
	checkConfig = "config"
	checkReady  = "ready"
)

// daemonFlags holds the flags that "trivet server" and "trivet node" share.
type daemonFlags struct{ path, token, check string }

func (d *daemonFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&d.path, "config", "", "Configuration `file`")
	cmd.Flags().StringVar(&d.token, "token", "",
		"Enrollment `token` for new credentials; use @FILE to read a file, or - for standard input")
	cmd.Flags().StringVar(&d.check, "check", "",
		"Check this `condition` and exit: config (the file is valid) or ready (the running daemon is ready)")
	cli.CompleteFlag(cmd, "check", cli.CompleteValues(checkConfig, checkReady))
	redirectVerbs(cmd)
	cmd.PreRunE = func(*cobra.Command, []string) error {
		if d.path == "" {
			return render.Usagef("--config is required").
				WithHint("this command runs a daemon; to manage %[1]ss, see `trivet admin %[1]s --help`", cmd.Name())
		}
		if d.check != "" && d.check != checkConfig && d.check != checkReady {
			return render.Usagef("unknown --check %q", d.check).WithHint("use config or ready")
		}
		return nil
	}
}

func (d *daemonFlags) reportValid(a *cli.App) error {
	return a.Printer().Resultf(map[string]any{"file": d.path, "valid": true}, "%s is valid", d.path)
}

// probe asks the daemon whether it is ready. Container images have no curl for that.
func (d *daemonFlags) probe(cmd *cobra.Command, a *cli.App, admin string) error {
	if admin == "" {
		return render.Usagef("%s disables health checks", d.path).WithHint("set admin to an address")
	}
	ctx, cancel := a.LocalTimeout(cmd.Context(), checkTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+admin+"/readyz", nil)
	if err != nil {
		return render.Usagef("%s: admin: %w", d.path, err)
	}
	resp, err := new(http.Transport).RoundTrip(req) // never through a proxy
	if err != nil {
		return errs.Errorf(codes.Unavailable, "%w", err).WithHint("check that the %s is running with this configuration", cmd.Name())
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 4<<10))
	if err != nil {
		return errs.Errorf(codes.Unavailable, "read readiness response: %w", err)
	}
	text := strings.TrimSpace(string(body))
	if resp.StatusCode != http.StatusOK {
		return errs.Errorf(codes.Unavailable, "the %s is not ready: %s", cmd.Name(), text).WithHint("run 'trivet doctor' for details")
	}
	_, err = fmt.Fprintln(a.Out, text)
	return err
}
