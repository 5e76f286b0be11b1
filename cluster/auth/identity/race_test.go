//go:build e2e

package identity_test

import (
	"fmt"
	"path/filepath"
	"testing"

	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Several callers race for a single-use token on all servers while the leader
// stops. Exactly one must get a certificate.
func TestTokenRaceDuringFailover(t *testing.T) {
	const rounds, racers = 3, 6
	f := newFixture(t, 3, nil)
	for round := range rounds {
		leader := f.Leader()
		// An existing connection may still be in reconnect backoff.
		f.op = operatorsvc.NewOperatorClient(f.Conn(leader, pki.RoleOperator, "olga"))
		text := f.createToken(&operatorv1.CreateTokenRequest{Role: "node"})
		dirs := make([]string, racers)
		results := make(chan error, racers)
		start := make(chan struct{})
		for i := range racers {
			dirs[i] = filepath.Join(t.TempDir(), "b")
			server := f.Servers[i%3]
			go func() {
				<-start
				_, err := f.join(dirs[i], text, pki.RoleNode, fmt.Sprintf("n%d", i), server.Address, f.Servers[(i+1)%3].Address)
				results <- err
			}()
		}
		close(start)
		f.Stop(leader)
		won, lost := 0, 0
		for range racers {
			switch err := <-results; {
			case err == nil:
				won++
			case errs.Reason(err) == "TOKEN_USED":
				lost++
			default:
				t.Errorf("round %d: %v", round, err)
			}
		}
		if won != 1 || lost != racers-1 {
			t.Errorf("round %d: %d succeeded and %d got TOKEN_USED, want 1 and %d", round, won, lost, racers-1)
		}
		f.Restart(leader)
		f.Leader()
	}
	f.CheckDigests()
}

// A caller whose response was lost gets its certificate from another server after
// the leader stops.
func TestEnrollRetryAfterFailover(t *testing.T) {
	f := newFixture(t, 3, nil)
	text := f.createToken(&operatorv1.CreateTokenRequest{Role: "node", NameGlob: "n1"})
	dir := filepath.Join(t.TempDir(), "b")
	leader := f.Leader()
	f.enrollAndDropResponse(dir, text, leader.Address)
	f.Stop(leader)
	var others []string
	for _, m := range f.Followers() {
		others = append(others, m.Address)
	}
	got, err := f.join(dir, text, "", "", others...)
	if err != nil || got.Credentials.ID.Name != "n1" {
		t.Errorf("unexpected result: %v, %v", got, err)
	}
	if _, err := enroll.Join(f.ctx, filepath.Join(t.TempDir(), "c"), enroll.Request{Token: text, Servers: others}); errs.Reason(err) != "TOKEN_USED" {
		t.Errorf("Join() with another key = %v, want TOKEN_USED", err)
	}
}
