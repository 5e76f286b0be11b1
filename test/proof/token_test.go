//go:build e2e

package proof

import (
	"context"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const (
	tokenRounds = 15
	// racers is the number of concurrent enrollments. Each has its own key, and they
	// are spread over the servers.
	racers = 9
)

// TestTokenRace redeems a single-use token concurrently on all servers while the
// leader is killed. Exactly one caller must get a certificate, and every server
// must accept it.
func TestTokenRace(t *testing.T) {
	needs.Proof(t)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	env, err := devenv.Start(ctx, devenv.Options{Dir: t.TempDir(), Servers: 3, Exe: harness.Binary(t)})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := env.Close(); err != nil {
			t.Error(err)
		}
	}()
	ops, err := devtest.Connect(ctx, env)
	if err != nil {
		t.Fatal(err)
	}
	defer ops.Close()
	for n := range tokenRounds {
		ok := t.Run(fmt.Sprintf("round %d", n+1), func(t *testing.T) { tokenRound(ctx, t, env, ops, n) })
		if !ok {
			break
		}
	}
}

// tokenRound runs one race. The kill comes later in each round, so that it falls
// before, during and after the token's consumption.
func tokenRound(ctx context.Context, t *testing.T, env *devenv.Env, ops *devtest.Operators, n int) {
	leader, err := ops.Leader(ctx)
	if err != nil {
		t.Fatal(err)
	}
	created, err := ops.Clients[leader].CreateToken(ctx, &operatorv1.CreateTokenRequest{Role: string(pki.RoleViewer)})
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	type result struct {
		racer int
		err   error
	}
	results := make(chan result, racers)
	start := make(chan struct{})
	for i := range racers {
		servers := append(append([]string{}, env.Addresses[i%3:]...), env.Addresses[:i%3]...)
		go func() {
			<-start
			_, err := enroll.Join(ctx, filepath.Join(dir, fmt.Sprint(i)), enroll.Request{
				Token: created.GetSecret(), Name: fmt.Sprintf("racer-%d", i), Servers: servers,
			})
			results <- result{i, err}
		}()
	}
	killer := time.NewTimer(time.Duration(n) * 2 * time.Millisecond)
	close(start)
	<-killer.C
	if err := env.Servers[leader].Kill(); err != nil {
		t.Fatal(err)
	}
	winners := []int{}
	for range racers {
		switch r := <-results; {
		case r.err == nil:
			winners = append(winners, r.racer)
		case errs.Reason(r.err) != "TOKEN_USED":
			t.Errorf("racer %d: %v", r.racer, r.err)
		}
	}
	if len(winners) != 1 {
		t.Errorf("%d of %d racers got a certificate, want 1: %v", len(winners), racers, winners)
	}
	if err := env.Servers[leader].Start(); err != nil {
		t.Fatal(err)
	}
	if err := env.WaitReady(ctx, leader); err != nil {
		t.Fatal(err)
	}
	for _, i := range winners {
		checkCredentials(ctx, t, env, filepath.Join(dir, fmt.Sprint(i)))
	}
	if _, err := ops.SameState(ctx); err != nil {
		t.Error(err)
	}
}

// checkCredentials checks that every server accepts the credentials in dir.
func checkCredentials(ctx context.Context, t *testing.T, env *devenv.Env, dir string) {
	t.Helper()
	for _, address := range env.Addresses {
		pool, err := client.Dial(ctx, client.Context{Name: "winner", Servers: []string{address}, Pinned: true, Credentials: dir}, client.Options{})
		if err != nil {
			t.Errorf("the winner's certificate at %s: %v", address, err)
			continue
		}
		if _, err := operatorsvc.NewOperatorClient(pool).ListNodes(ctx, new(operatorv1.ListNodesRequest)); err != nil {
			t.Errorf("the winner's certificate at %s: %v", address, err)
		}
		pool.Close()
	}
}
