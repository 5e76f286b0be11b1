//go:build linux

package node

import (
	"context"
	"log/slog"
	"os"
	"os/exec"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/format"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/sys/fsutil"
	"trivet/internal/sys/timerslack"
	"trivet/node/supervisor"
	"trivet/node/uninstall"
	"trivet/node/workload/containerd"
)

// Process names, as used in logs, metrics and PID files.
const (
	supervisorProcess = "supervisor"
	trafficProcess    = "traffic"
	modulesProcess    = "modules"
	debugProcess      = "debug"
)

// stateDirVersion is the format version of the files in the state directory. Each database of rows has its own.
const stateDirVersion = 1

// Run runs the supervisor process, and through it the whole node, until ctx is done.
// It checks the configuration, credentials and workloads before starting anything.
func Run(ctx context.Context, cfg *Config) error {
	if err := cfg.Validate(); err != nil {
		return err
	}
	if err := format.CheckDir(cfg.StateDir, stateDirVersion); err != nil {
		return err
	}
	settings, err := cfg.marshalSettings()
	if err != nil {
		return err
	}
	logger := cfg.Logger
	if logger == nil {
		if logger, _, err = cfg.newLogger(supervisorProcess); err != nil {
			return err
		}
	}
	timerslack.Raise()
	if cfg.Instance != "" {
		// Enrollment can take as long as the servers are down.
		supervisor.RunIfUnowned(cfg.StateDir, func() { resumeContainers(cfg, logger) })
	}
	if cfg.ServiceAccount != nil {
		defer uninstall.Clean(ctx, cfg.StateDir, logger)
		if err := cfg.enrollServiceAccount(ctx, logger); err != nil {
			return err
		}
	}
	if err := preflight(ctx, cfg, logger); err != nil {
		return err
	}
	defer fsutil.SaveInBackground(logger)()
	division := cfg.divideCgroup(logger)
	defer division.close()
	return supervisor.Run(ctx, &supervisor.DaemonConfig{
		Config: supervisor.Config{
			Traffic:   childSpec(trafficProcess, cfg.Command, supervisor.TrafficPolicy()),
			Auxiliary: cfg.listAuxiliary(),
			Settings:  settings,
			StateDir:  cfg.StateDir,
			Listen:    cfg.Listen,
			Registry:  newRegistry(""),

			// Neither writes to the disk. The next traffic process deletes the records of the pauses.
			OnTrafficDown: func() { containerd.Thaw(cfg.StateDir) },
			OnTrafficSlow: func() bool { return containerd.Thaw(cfg.StateDir) },
		},
		Name:       cfg.Name,
		Version:    cfg.Version,
		Steal:      cfg.Steal,
		Admin:      cfg.Admin,
		Instance:   cfg.Instance,
		WhileOwner: division.maintain,
		Cleanup: func() {
			resumeContainers(cfg, logger)
			division.remove()
		},
		ForwardLogs: func() (*slog.Logger, func()) { return cfg.forwardLogs(logger, slog.LevelInfo, supervisorProcess) },
	})
}

// listAuxiliary returns the enabled processes other than the traffic process.
func (c *Config) listAuxiliary() (specs []supervisor.ChildSpec) {
	if c.Modules.Enabled {
		specs = append(specs, childSpec(modulesProcess, c.ModulesCommand, supervisor.AuxiliaryPolicy()))
	}
	if c.Debug.Enabled {
		specs = append(specs, childSpec(debugProcess, c.DebugCommand, supervisor.AuxiliaryPolicy()))
	}
	return specs
}

// resumeContainers resumes the containers that a killed traffic process left paused.
// The state directory must be locked.
func resumeContainers(cfg *Config, logger *slog.Logger) {
	if cfg.Containerd == nil {
		return
	}
	if err := containerd.ResumeAll(cfg.StateDir, logger); err != nil {
		logger.Error("failed to resume paused containers", "err", err)
	}
}

func childSpec(name string, argv []string, policy supervisor.Policy) supervisor.ChildSpec {
	return supervisor.ChildSpec{Name: name, Policy: policy, Command: func() *exec.Cmd { return childCommand(argv, name) }}
}

// childCommand returns a command for argv or, if argv is nil, for the hidden
// subcommand "node ROLE".
func childCommand(argv []string, role string) *exec.Cmd {
	if argv == nil {
		// The file at os.Args[0] may already be a different build.
		argv = []string{"/proc/self/exe", "node", role}
	}
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.Stdout, cmd.Stderr = os.Stderr, os.Stderr
	return cmd
}

// preflight detects errors that would make the traffic process crash in a loop. It
// also renews a certificate that expired while the machine was off.
func preflight(ctx context.Context, cfg *Config, logger *slog.Logger) error {
	certs, err := pki.OpenSource(cfg.Credentials)
	if err != nil {
		return err
	}
	if w := certs.Credentials().Warning(); w != "" {
		logger.Warn("private key has unsafe permissions", "warning", w)
	}
	report := func(err error) {
		logger.Warn("failed to renew the expired certificate; retrying", "err", err, "hint", errs.From(err).Hint)
	}
	if err := enroll.AwaitRefresh(ctx, certs, cfg.Servers, serverpool.OpenAddressBook(cfg.StateDir), report); err != nil {
		return err
	}
	creds := certs.Credentials()
	if err := creds.ValidAt(time.Now()); err != nil {
		return err
	}
	if creds.ID.Role != pki.RoleNode || creds.ID.Name != cfg.Name {
		return errs.Errorf(codes.FailedPrecondition,
			"certificate in %s identifies %s, not node %q", cfg.Credentials, creds.ID, cfg.Name).
			WithHint("set name to match the certificate, or set credentials to this node's credentials directory")
	}
	return cfg.CheckWorkloads()
}
