//go:build linux

package identity

import (
	"log/slog"
	"testing"
	"time"

	"trivet/fsm"
	"trivet/internal/auth/seal"
	"trivet/internal/auth/ticket"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A node whose keys are up to one ticket lifetime old can always verify a new
// session grant, and the old key is eventually rejected.
func TestTicketKeyRotation(t *testing.T) {
	t.Parallel()
	ring, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	secret := seal.NewSecret()
	next, err := ring.With(secret)
	if err != nil {
		t.Fatal(err)
	}
	changed := time.Unix(1_800_000_000, 0)
	machine := fsm.New(fsm.Options{})
	s := NewSealer(ring, t.TempDir(), machine.Root, slog.New(slog.DiscardHandler))
	before := s.Tickets(changed.Add(-time.Second))
	id := sealID(next.Active())
	apply(t, machine, changed, &commandv1.KeyRow{Id: id, Kind: KindSeal, Sealed: ring.Seal(id, secret), SealKeyId: ring.Active(), Active: true})

	grantAt := func(keys ticket.Keys, at time.Time) []byte {
		return ticket.MintGrant(keys.GrantKeys("n")[0], ticket.Grant{Node: "n", Expires: at.Add(ticket.TTL)})
	}
	for after := time.Duration(0); after < 2*oldKeyAccepted; after += ticket.TTL / 4 {
		now := changed.Add(after)
		nodeKeys := before
		if fetched := now.Add(-ticket.TTL); !fetched.Before(changed) {
			nodeKeys = s.Tickets(fetched)
		}
		if _, err := ticket.VerifyGrant(nodeKeys.GrantKeys("n"), grantAt(s.Tickets(now), now), now); err != nil {
			t.Errorf("VerifyGrant() %s after rotation: %v", after, err)
		}
	}
	late := changed.Add(oldKeyAccepted)
	if _, err := ticket.VerifyGrant(s.Tickets(late).GrantKeys("n"), grantAt(before, late), late); err == nil {
		t.Error("VerifyGrant() still accepts the old key")
	}
}

func apply(t *testing.T, m *fsm.Machine, at time.Time, row *commandv1.KeyRow) {
	t.Helper()
	cmd := &commandv1.Command{Time: at.UnixNano(), Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{Key: row}}}
	cmd.Version, _ = fsm.MinVersion(cmd)
	results, err := m.Apply(fsm.Position{Index: 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
	if err != nil || results[0].GetKey() == nil {
		t.Fatalf("%v, %v", results, err)
	}
}

func TestTicketKeyRotationUnderWrongClock(t *testing.T) {
	t.Parallel()
	ring, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	secret := seal.NewSecret()
	next, err := ring.With(secret)
	if err != nil {
		t.Fatal(err)
	}
	const skew = 3 * time.Hour
	changed, machine := time.Unix(1_800_000_000, 0), fsm.New(fsm.Options{})
	s := NewSealer(ring, t.TempDir(), machine.Root, slog.New(slog.DiscardHandler))
	old, id := s.Tickets(changed), sealID(next.Active())
	apply(t, machine, changed.Add(skew), &commandv1.KeyRow{Id: id, Kind: KindSeal, Sealed: ring.Seal(id, secret), SealKeyId: ring.Active(), Active: true})
	for _, after := range []time.Duration{oldKeyAccepted, skew} {
		now := changed.Add(after)
		grant := ticket.MintGrant(old.GrantKeys("n")[0], ticket.Grant{Node: "n", Expires: now.Add(ticket.TTL)})
		if _, err := ticket.VerifyGrant(s.Tickets(now).GrantKeys("n"), grant, now); err == nil {
			t.Errorf("the old key is accepted %s after the rotation", after)
		}
	}
}
