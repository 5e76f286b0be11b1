//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/client"
	"trivet/dev/launch"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// attemptPause is the usual time between a denied user's attempts.
const attemptPause = 20 * time.Millisecond

// A suspect is a user who is denied in the course of a procedure, and keeps the credentials.
type suspect struct {
	*user
	role   pki.Role
	source *pki.Source
	// login, if not nil, redeems a token that was created before the denial.
	login action
}

// denials is the model of who must be kept out.
type denials struct {
	// suspects are admitted, and the next to be denied.
	suspects    []*suspect
	deniedUsers []*suspect // guarded by the run's mutex
}

// excuse returns an action after which the servers need not enforce denials, because they cannot know of them.
func excuse(servers ...*server) action { return setExcused(true, servers) }

// endExcuse returns an action that undoes excuse.
func endExcuse(servers ...*server) action { return setExcused(false, servers) }

func setExcused(excused bool, servers []*server) action {
	return func(context.Context) error {
		for _, s := range servers {
			s.excused.Store(excused)
		}
		return nil
	}
}

// addSuspects adds a developer who has logged in, and a developer and an operator with certificates from "ca init".
func (r *run) addSuspects(ctx context.Context) error {
	r.suspects = nil
	enrolled, enrollErr := r.enroll(ctx, r.newName("denied-client"))
	offline, offlineErr := r.addIdentity(provision.ClientsDir, r.newName("denied-client"), r.callers)
	operator, err := r.addIdentity(provision.OperatorDir, r.newName("denied-operator"), r.callers)
	if err := errors.Join(enrollErr, offlineErr, err); err != nil {
		return err
	}
	return apply(func(u *user) error { return r.addSuspect(ctx, u) }, enrolled, offline, operator)(ctx)
}

// enroll returns a new developer who has logged in with a token.
func (r *run) enroll(ctx context.Context, name string) (*user, error) {
	u := &user{name: name, host: r.callers}
	login, err := r.prepareLogin(ctx, u)
	if err != nil {
		return nil, err
	}
	if err := login(ctx); err != nil {
		return nil, err
	}
	file, err := client.LoadFile(r.contextFile(name))
	if err != nil {
		return nil, err
	}
	saved, err := file.Get(launch.ClusterName)
	u.credentials = saved.Credentials
	return u, err
}

// addSuspect gives a developer a spare token. Every server must admit u, or a refusal would prove nothing.
func (r *run) addSuspect(ctx context.Context, u *user) error {
	source, err := pki.OpenSource(u.credentials)
	if err != nil {
		return err
	}
	x := &suspect{user: u, role: source.Credentials().ID.Role, source: source}
	if x.role == pki.RoleClient {
		x.login, err = r.prepareLogin(ctx, u)
		if err != nil {
			return err
		}
	}
	r.suspects = append(r.suspects, x)
	admitted := apply(func(s *server) error { return r.listAs(ctx, x, s.Config.Advertise) }, r.servers...)
	return r.within(noticeTimeout, CheckCommands, admitted)(ctx)
}

func (r *run) deny(identity string) action {
	return r.command("admin", "identity", "deny", identity, "--reason", "stolen")
}

// denySuspects returns once the running servers refuse the suspects, who must then never get in again.
func (r *run) denySuspects(ctx context.Context) error {
	for _, u := range r.suspects {
		if err := sequence(ctx, r.deny(string(u.role)+"/"+u.name), r.awaitsRefusal(u)); err != nil {
			return err
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.deniedUsers = append(r.deniedUsers, r.suspects...)
	return nil
}

// awaitsRefusal returns an action that waits until every working server refuses u, with or without an excuse.
func (r *run) awaitsRefusal(u *suspect) action {
	return r.within(revocationTimeout, CheckDenial, func(ctx context.Context) error {
		for _, s := range r.workingServers() {
			// Another error may pass.
			if code := status.Code(r.listAs(ctx, u, s.Config.Advertise)); code != codes.PermissionDenied {
				return fmt.Errorf("%s answers %s with %s", s.Name, u.name, code)
			}
		}
		return nil
	})
}

// awaitRefusals is awaitsRefusal for the users who were denied last.
func (r *run) awaitRefusals(ctx context.Context) error {
	return apply(func(u *suspect) error { return r.awaitsRefusal(u)(ctx) }, r.suspects...)(ctx)
}

// listAs lists the workloads on a new connection. Unlike the CLI, it heeds no revocation list of its own.
func (r *run) listAs(ctx context.Context, u *suspect, address string) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	conn := dialServer(r.callers.NS, address, u.source)
	defer conn.Close()
	_, err := operatorsvc.NewOperatorClient(conn).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: namespace})
	return err
}

// attempt lets a denied user call every running server.
func (r *run) attempt(ctx context.Context, u *suspect) error {
	r.mu.Lock()
	started := slices.Clone(r.started)
	r.mu.Unlock()
	for _, s := range started {
		if !s.Running() || s.excused.Load() {
			continue
		}
		// The server may have been restarted with an excuse meanwhile.
		if r.listAs(ctx, u, s.Config.Advertise) == nil && !s.excused.Load() {
			return &Violation{CheckDenial, fmt.Sprintf("%s listed the workloads for %s", s.Name, u.name)}
		}
		r.count(string(CheckDenial), 1)
	}
	return nil
}

// tryToGetIn makes an attempt as a denied user, more often as a recent one, and ends the run if it succeeds.
func (r *run) tryToGetIn(ctx context.Context) {
	r.mu.Lock()
	denied := r.deniedUsers
	r.mu.Unlock()
	if len(denied) == 0 {
		return
	}
	age := min(rand.N(len(denied)), rand.N(len(denied)))
	if err := r.attempt(ctx, denied[len(denied)-1-age]); err != nil {
		r.abort(err)
	}
}

// checkRefusals makes an attempt as each denied user.
func (r *run) checkRefusals(ctx context.Context) error {
	return apply(func(u *suspect) error { return r.attempt(ctx, u) }, r.deniedUsers...)(ctx)
}

// checkKeptOut also lets the users who were denied last try the CLI, which renews a certificate if it can, and their tokens.
func (r *run) checkKeptOut(ctx context.Context) error {
	err := r.checkRefusals(ctx)
	for _, u := range r.suspects {
		if err != nil || slices.ContainsFunc(r.servers, func(s *server) bool { return s.excused.Load() }) {
			continue
		}
		if out := r.runAs(ctx, u.user, "list", "--server", r.servers[0].Config.Advertise); out.code == 0 {
			err = &Violation{CheckDenial, fmt.Sprintf("as %s, %s", u.name, out)}
		}
		if u.login != nil && u.login(ctx) == nil {
			err = errors.Join(err, &Violation{CheckDenial, u.name + " logged in with a token from before the denial"})
		}
	}
	return err
}
