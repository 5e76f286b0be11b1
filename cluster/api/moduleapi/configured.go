//go:build linux

package moduleapi

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// compareInterval is how often the leader compares the configuration with the state, both
	// in memory.
	compareInterval = 500 * time.Millisecond
	// rolloutRetry is the delay after a rollout that failed, as it may while nodes are upgraded.
	rolloutRetry = time.Minute
	// changeTimeout covers the replication of a bundle.
	changeTimeout = 30 * time.Second
)

// A Configured keeps the modules that the server's configuration lists deployed, in the server's
// own version, and undeploys the modules that it no longer lists.
//
// It changes only the modules whose latest rollout is the leader's, and that no operator has
// stopped since. It leaves other modules alone and reports them. An operator hands a module back by
// deploying the same bundle on all nodes.
type Configured struct {
	service  *Service
	bundles  map[string][]byte
	digests  map[string]string
	isLeader func() bool
	logger   *slog.Logger
	failure  atomic.Pointer[error] // of this server's latest attempt
}

// NewConfigured returns a Configured for the packed bundles, by module name. The caller must
// call [Configured.Run].
func NewConfigured(s *Service, bundles map[string][]byte, isLeader func() bool, logger *slog.Logger) *Configured {
	c := &Configured{service: s, bundles: bundles, digests: make(map[string]string), isLeader: isLeader, logger: logger}
	for name, raw := range bundles {
		c.digests[name] = modbundle.DigestOf(raw).String()
	}
	return c
}

// A step is the action that a module needs to match the configuration.
type step int

const (
	stepNone step = iota
	stepDeploy
	stepUndeploy
)

// A plan is the next step for a module, or the reason why it does not match the configuration.
type plan struct {
	step          step
	problem, hint string
}

// planModule compares a module with the digest that it should have, which is empty if the
// configuration does not list it.
func planModule(root *fsm.Root, name, digest string, now time.Time) plan {
	m, _ := root.Module(name)
	last := lastRollout(root, name)
	_, rolling := root.UnfinishedRollout(name)
	deployed := m.GetState() == deployer.ModuleState_DEPLOYED
	ours := last != nil && last.GetCreatedBy() == ""
	isLimited := len(m.GetSelector()) > 0 || m.GetScope() != nil || m.GetEndsAt() != 0
	matches := deployed && m.GetDigest() == digest && !isLimited
	switch {
	case digest == "" && ours && (deployed || rolling):
		return plan{step: stepUndeploy}
	case digest == "", rolling, matches && ours:
		return plan{}
	case m == nil, matches:
		// A rollout of the same bundle changes nothing but the module's owner.
		return plan{step: stepDeploy}
	case !ours || m.GetChangedBy() != "":
		return plan{
			problem: fmt.Sprintf("module %s does not follow the configuration, because %s has changed it",
				name, cmp.Or(m.GetChangedBy(), last.GetCreatedBy())),
			hint: fmt.Sprintf("hand it back with `trivet module deploy %s` (and --param tls=true for requests.tls, "+
				"and -A --for 0 after a scope or an end), "+
				"or remove it from modules.deploy (in the chart, set %[1]s.enabled=false)", name),
		}
	case last.GetState() != commandv1.RolloutState_ROLLOUT_STATE_ROLLED_BACK || last.GetToDigest() != digest:
		return plan{step: stepDeploy}
	}
	p := plan{
		problem: fmt.Sprintf("the rollout of module %s failed: %s", name, last.GetMessage()),
		hint:    fmt.Sprintf("the leader tries again every minute; see `trivet module status %s`", name),
	}
	if now.Sub(time.Unix(0, last.GetEndedAt())).Abs() > rolloutRetry {
		p.step = stepDeploy
	}
	return p
}

// Run makes the changes while this server leads, until ctx is done.
func (c *Configured) Run(ctx context.Context) {
	backoff := retry.Backoff{Min: compareInterval, Max: rolloutRetry}
	for delay := compareInterval; retry.Sleep(ctx, delay) == nil; {
		var err error
		if c.isLeader() {
			err = c.reconcile(ctx)
		}
		c.failure.Store(&err)
		if err == nil {
			backoff.Reset()
			delay = tick.Until(compareInterval)
		} else {
			delay = backoff.Next()
		}
	}
}

func (c *Configured) reconcile(ctx context.Context) error {
	root := c.service.cfg.Core.Root()
	names := slices.Collect(maps.Keys(c.digests))
	for m := range root.Modules {
		if c.digests[m.GetName()] == "" {
			names = append(names, m.GetName())
		}
	}
	for _, name := range names {
		if planModule(root, name, c.digests[name], time.Now()).step == stepNone {
			continue
		}
		if err := c.change(ctx, name); err != nil {
			return fmt.Errorf("module %s: %w", name, err)
		}
	}
	return nil
}

// change takes the next step for a module.
func (c *Configured) change(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	// A new leader may not have applied an operator's change yet.
	root, err := c.service.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return err
	}
	cmd := new(commandv1.Command)
	switch planModule(root, name, c.digests[name], time.Now()).step {
	case stepNone:
		return nil
	case stepUndeploy:
		c.logger.Info("undeploying a module that the configuration no longer lists", "module", name)
		cmd.Op = &commandv1.Command_UndeployModule{UndeployModule: &commandv1.UndeployModule{Name: name}}
	case stepDeploy:
		c.logger.Info("deploying a module that the configuration lists", "module", name, "digest", c.digests[name])
		if _, err := c.service.put(ctx, "", c.bundles[name], nil); err != nil {
			return err
		}
		// A node that cannot run the module must not keep it from the other nodes. It is reported
		// and retried as in any rollout.
		cmd.Op = &commandv1.Command_StartRollout{StartRollout: &commandv1.StartRollout{
			Module: name, Digest: c.digests[name], FailureThreshold: 100, Preflight: true,
		}}
	}
	_, err = c.service.cfg.Core.Propose(ctx, "", nil, cmd)
	return err
}

// Check warns of a module that does not match the configuration.
func (c *Configured) Check() health.Check {
	check := health.Check{Name: "configured modules", Level: health.OK, Message: "none differs from the configuration"}
	if err := c.failure.Load(); err != nil && *err != nil {
		check.Level, check.Message, check.Hint = health.Warning, "cannot apply modules.deploy: "+(*err).Error(), "the leader keeps trying"
	}
	for _, name := range slices.Sorted(maps.Keys(c.digests)) {
		if p := planModule(c.service.cfg.Core.Root(), name, c.digests[name], time.Now()); p.problem != "" {
			check.Level, check.Message, check.Hint = health.Warning, p.problem, p.hint
		}
	}
	return check
}
