//go:build linux

package identity

import (
	"context"
	"slices"
	"time"

	"trivet/cluster/consensus/engine"
	"trivet/fsm"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// reconcileInterval is how often the leader checks whether keys need importing or
	// resealing. Key changes also trigger a check.
	reconcileInterval = 5 * time.Second
	// importInterval applies until the issuing CA is imported, which enrollment waits
	// for.
	importInterval   = 100 * time.Millisecond
	reconcileTimeout = 30 * time.Second
)

// Run renews this server's certificate and saves key changes to the data directory
// until ctx is done. On the leader, it also imports the issuing CA into a new
// cluster and reseals keys after a rotation.
func (a *Authority) Run(ctx context.Context) {
	wg, ctx := panics.WithContext(ctx)
	defer wg.Stop()
	wg.Go(func() { enroll.AutoRenew(ctx, a.cfg.Source, a.renewSelf, a.cfg.Logger) })

	root := a.cfg.Core.Root()
	cur := a.cfg.Core.WatchFrom(root)
	changed, due := true, true
	var saveErr error
	var next <-chan time.Time // only a check restarts it, so that other writes cannot postpone one
	for {
		if changed || (due && saveErr != nil) {
			saveErr = a.saveKeys(root)
		}
		if due && a.cfg.IsLeader() {
			a.reconcileKeys(ctx, root)
		}
		if due {
			next = time.After(a.nextInterval(root))
		}
		select {
		case <-cur.Wait():
			b := cur.Next()
			root, changed = b.Root, b.Resync || b.Full || slices.ContainsFunc(b.Events, isKeyChange)
			// Skip changes unrelated to keys.
			due = changed || activeKey(root, KindIssuing) == nil
		case <-next:
			root, changed, due = a.cfg.Core.Root(), false, true
		case <-ctx.Done():
			return
		}
	}
}

// saveKeys is persistKeys, and logs its error.
func (a *Authority) saveKeys(root *fsm.Root) error {
	err := a.persistKeys(root)
	if err != nil {
		a.cfg.Logger.Error("failed to save cluster keys; retrying", "err", err)
	}
	return err
}

// nextInterval returns the time until the next periodic check.
func (a *Authority) nextInterval(root *fsm.Root) time.Duration {
	if len(a.cfg.Issuing) > 0 && activeKey(root, KindIssuing) == nil && a.cfg.IsLeader() {
		return importInterval
	}
	return reconcileInterval
}

func isKeyChange(e fsm.Event) bool {
	_, ok := e.New.(*commandv1.KeyRow)
	return ok
}

// reconcileKeys imports or reseals keys as needed. It runs on the leader.
func (a *Authority) reconcileKeys(ctx context.Context, root *fsm.Root) {
	defer panics.Recover(nil) // the next round tries again
	if root.Meta().GetClusterId() == "" {
		return // not initialized yet
	}
	ctx, cancel := context.WithTimeout(ctx, reconcileTimeout)
	defer cancel()
	if a.needsImport(root) {
		if err := a.importCA(ctx); err != nil {
			a.cfg.Logger.Warn("failed to import issuing CA", "err", err, "hint", errs.From(err).Hint)
		}
		return
	}
	a.reseal(ctx, root)
}

// needsImport reports whether the cluster lacks an issuing CA, or has one that expires for other programs
// although this server has made a lasting one with the root key.
func (a *Authority) needsImport(root *fsm.Root) bool {
	active := activeKey(root, KindIssuing)
	return active == nil || (a.cfg.HasRootKey && slices.ContainsFunc(pki.ListCertificates(active.GetPublic()), pki.HasOwnExpiry))
}

// importCA stores the issuing CA from the server's credentials in the state.
func (a *Authority) importCA(ctx context.Context) error {
	if len(a.cfg.Issuing) == 0 {
		return nil
	}
	root, err := a.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil || !a.needsImport(root) {
		return err
	}
	i, err := provision.DecodeSealedCA(a.cfg.Issuing)
	if err != nil {
		return err
	}
	ring := a.cfg.Sealer.Ring()
	ca, err := i.Open(ring, a.cfg.Source.Credentials().RootPEM())
	if err != nil {
		return err
	}
	key, err := seal.KeyID(i.SealedKey)
	if err != nil {
		return err
	}
	cmd := &commandv1.KeyRow{
		Id: i.ID, Kind: KindIssuing, Sealed: i.SealedKey, SealKeyId: key, Public: i.Certificate, Active: true,
	}
	if _, err := a.putKey(ctx, "", cmd, new(uint64)); err != nil {
		return err
	}
	a.cfg.Logger.Info("imported issuing CA", "id", i.ID, "until", ca.NotAfter().UTC().Format(time.RFC3339))
	return nil
}

// reseal re-encrypts issuing keys with the active seal key. Seal keys are exempt: each must
// stay sealed with its predecessor.
func (a *Authority) reseal(ctx context.Context, root *fsm.Root) {
	ring := a.cfg.Sealer.Ring()
	for _, row := range keyRows(root, KindIssuing) {
		if row.GetSealKeyId() == ring.Active() || row.GetRetired() {
			continue
		}
		plain, err := ring.Open(row.GetId(), row.GetSealed())
		if err == nil {
			next := &commandv1.KeyRow{
				Id: row.GetId(), Kind: row.GetKind(), Sealed: ring.Seal(row.GetId(), plain), SealKeyId: ring.Active(),
				Public: row.GetPublic(), Active: row.GetActive(), CreatedAt: row.GetCreatedAt(),
			}
			rev := row.GetModifyRevision()
			_, err = a.putKey(ctx, "", next, &rev)
		}
		if err != nil {
			a.cfg.Logger.Warn("failed to reseal key", "id", row.GetId(), "err", err)
		}
	}
}

// watchDenials calls denied for each newly denied identity until ctx is done. At the
// start, and after a restore or resync, it reports all denied identities.
func watchDenials(ctx context.Context, core Core, denied func(uri, reason string)) {
	reportAll := func(root *fsm.Root) {
		for row := range root.Identities {
			if row.GetDenied() {
				denied(row.GetUri(), row.GetReason())
			}
		}
	}
	root := core.Root()
	cur := core.WatchFrom(root)
	reportAll(root) // an earlier call may have panicked
	for {
		select {
		case <-cur.Wait():
		case <-ctx.Done():
			return
		}
		b := cur.Next()
		if b.Resync || b.Full {
			reportAll(b.Root) // the batch does not list every change that was missed
			continue
		}
		reportDenials(b.Events, denied)
	}
}

// reportDenials calls denied for each event that writes a denied identity.
func reportDenials(events []fsm.Event, denied func(uri, reason string)) {
	for _, e := range events {
		if row, ok := e.New.(*commandv1.IdentityRow); ok && row.GetDenied() {
			denied(row.GetUri(), row.GetReason())
		}
	}
}
