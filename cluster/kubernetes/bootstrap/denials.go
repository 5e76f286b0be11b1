//go:build linux

package bootstrap

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"

	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	denialsConfigMap = "trivet-denials"
	// keyLineage holds the [fsm.Root.Lineage] of the cluster that users may use.
	keyLineage = "lineage"
	// keyCutoffs holds a JSON object from each denied identity to the time of its denial, in Unix nanoseconds.
	keyCutoffs = "cutoffs"
)

// Denials keeps a copy of the deny-list in a ConfigMap, which outlasts the servers' volumes. Revoking the
// certificates after a loss is not enough on Kubernetes, where a user gets the next one by asking.
// It is safe for concurrent use. All exported fields are required.
type Denials struct {
	Installation *Installation
	Root         func() *fsm.Root
	IsLeader     func() bool
	// Reinstate repeats those of the denials that the state lacks, and returns a current state.
	Reinstate func(context.Context, []*commandv1.IdentityRow) (*fsm.Root, error)

	latest  atomic.Pointer[denialsCopy] // nil until the ConfigMap has been read
	lastErr atomic.Pointer[error]
}

// A denialsCopy is the content of the ConfigMap.
type denialsCopy struct {
	lineage string
	cutoffs map[string]int64
}

// Run keeps the state and the copy in step until ctx is done.
func (d *Denials) Run(ctx context.Context) {
	type version struct {
		credentials fsm.CredentialsVersion
		leads       bool
	}
	current := func() version { return version{d.Root().CredentialsVersion(), d.IsLeader()} }
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		seen, delay := current(), publishInterval
		err := d.sync(ctx)
		d.lastErr.Store(&err)
		if err == nil {
			backoff.Reset()
		} else if ctx.Err() == nil {
			delay = backoff.Next()
			d.Installation.cfg.Logger.Warn("failed to copy the deny-list; retrying", "err", err, "hint", errs.From(err).Hint)
		}
		for next := time.Now().Add(delay); time.Now().Before(next) && current() == seen; {
			if tick.Wait(ctx, clusterIDPoll) != nil {
				return
			}
		}
	}
}

func (d *Denials) sync(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	cm, exists, err := d.read(ctx)
	if err != nil || !d.IsLeader() || d.Root().Meta().GetClusterId() == "" {
		return err
	}
	stored := d.latest.Load()
	var rows []*commandv1.IdentityRow
	for uri, cutoff := range stored.cutoffs {
		rows = append(rows, &commandv1.IdentityRow{Uri: uri, Denied: true, Cutoff: cutoff})
	}
	root, err := d.Reinstate(ctx, rows)
	if err != nil {
		return err
	}
	next := denialsCopy{lineage: root.Lineage(), cutoffs: make(map[string]int64)}
	if d.awaitsRestore(root) {
		next.lineage = stored.lineage
	}
	for row := range root.Identities {
		// New servers have the names of the old ones.
		if role, _ := fsm.RoleOf(row.GetUri()); row.GetDenied() && pki.Role(role) != pki.RoleServer {
			next.cutoffs[row.GetUri()] = row.GetCutoff()
		}
	}
	cutoffs, err := json.Marshal(next.cutoffs)
	data := map[string]string{keyLineage: next.lineage, keyCutoffs: string(cutoffs)}
	if err != nil || maps.Equal(data, cm.Data) {
		return err
	}
	cm.Data = data
	return d.Installation.saveConfigMap(ctx, cm, exists)
}

// read fetches the ConfigMap and updates d.latest.
func (d *Denials) read(ctx context.Context) (cm *corev1.ConfigMap, exists bool, err error) {
	cm, exists, err = d.Installation.readConfigMap(ctx, denialsConfigMap)
	if err != nil {
		return nil, false, err
	}
	stored := &denialsCopy{lineage: cm.Data[keyLineage]}
	if text := cm.Data[keyCutoffs]; text != "" {
		if err := json.Unmarshal([]byte(text), &stored.cutoffs); err != nil {
			return nil, false, fmt.Errorf("ConfigMap %s: %w", denialsConfigMap, err)
		}
	}
	d.latest.Store(stored)
	return cm, exists, nil
}

// awaitsRestore reports whether root is an empty cluster that has taken the place of another, whose policies it lacks.
func (d *Denials) awaitsRestore(root *fsm.Root) bool {
	stored := d.latest.Load()
	if stored == nil || stored.lineage == "" || d.Installation.cfg.Ephemeral {
		return false
	}
	return root.Meta().GetClusterId() != "" && root.Lineage() != stored.lineage && !root.IsRepaired()
}

// Load reads the ConfigMap, unless that has been done. It must succeed before a user logs in.
func (d *Denials) Load(ctx context.Context) (err error) {
	if d.latest.Load() == nil {
		_, _, err = d.read(ctx)
	}
	return err
}

// Admit returns an error if the state lacks what decides about a user.
func (d *Denials) Admit(user pki.ID) error {
	root, stored := d.Root(), d.latest.Load()
	if stored == nil {
		return nil
	}
	if row, _ := root.Identity(user.String()); stored.cutoffs[user.String()] > row.GetCutoff() {
		return errs.New(codes.PermissionDenied, fsm.ReasonIdentityDenied, "%s is on the deny-list", user)
	}
	if user.Role != pki.RoleOperator && d.awaitsRestore(root) {
		return errs.Errorf(codes.FailedPrecondition, "the servers are new, and admit only operators until the cluster's state is restored").
			WithHint("an operator must run `trivet doctor`")
	}
	return nil
}

// Check reports whether the copy is current, and whether the cluster waits for a restore.
func (d *Denials) Check() health.Check {
	c := health.Check{Name: "denials", Level: health.OK, Message: "copied to ConfigMap " + denialsConfigMap}
	switch err := d.lastErr.Load(); {
	case d.awaitsRestore(d.Root()):
		c.Level, c.Message = health.Critical, "the servers are new and lack the cluster's policies, so they admit only operators"
		c.Hint = fmt.Sprintf("run `trivet admin snapshot restore FILE --force`, or start empty with `kubectl -n %s delete configmap %s`",
			d.Installation.cfg.Namespace, denialsConfigMap)
	case err != nil && *err != nil:
		c.Level, c.Message, c.Hint = health.Warning, "not copied to Kubernetes: "+(*err).Error(), errs.From(*err).Hint
	}
	return c
}
