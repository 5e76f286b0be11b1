//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/timing/retry"
	"trivet/test/kit/netsim"
)

const (
	// shortSleep is long enough for nodes to stop stealing, but connections must resume.
	shortSleep = 7 * time.Second
	// revocationBound is the promised time. Results report the actual one, and a run fails
	// only after revocationTimeout, to allow for load.
	revocationBound   = 2 * time.Second
	revocationTimeout = 5 * revocationBound

	// Times since the expiry of a certificate, relative to every role's grace period.
	withinGrace = time.Hour
	beyondGrace = 40 * 24 * time.Hour
)

// sleep stops a client and its network, like a closed laptop.
func (r *run) sleep(u *user) error {
	r.logf("  suspend client %s", u.name)
	u.asleep = true
	return errors.Join(u.process.Signal(syscall.SIGSTOP), r.setCut(u.host, true))
}

func (r *run) wake(u *user) error {
	r.logf("  wake client %s", u.name)
	u.asleep = false
	return errors.Join(r.setCut(u.host, false), u.process.Signal(syscall.SIGCONT))
}

func (r *run) pauseClient(ctx context.Context) error {
	u := pick(r, r.users...)
	r.allow(diverts, u.carries)
	return sequence(ctx, apply(r.sleep, u), pause(shortSleep), apply(r.wake, u))
}

// suspendClient lasts until the servers have noticed. Callers must get the application
// meanwhile, and the client must report them afterward.
func (r *run) suspendClient(ctx context.Context) error {
	u := pick(r, slices.DeleteFunc(slices.Clone(r.users), func(u *user) bool { return u.port == 0 })...)
	r.allow(damagesAnything&^omitsReport, u.carries)
	// The finding is critical only for the owner, who needs another machine to ask.
	elsewhere := &user{name: u.name, host: r.operator.host, credentials: u.credentials, flags: u.flags}
	return sequence(ctx, apply(r.sleep, u), r.diagnosesAs(elsewhere, "owner", u.name), r.awaitModel, apply(r.wake, u))
}

// denyClient denies a client that has direct connections. The client cannot reach the
// servers, so it acts like a thief who ignores the denial: only the nodes can enforce it.
func (r *run) denyClient(ctx context.Context) error {
	u, err := r.addLaptop(r.newName("thief"))
	if err != nil {
		return err
	}
	if err := r.startIntercept(ctx, u, localPort, guestPort, "--via=direct"); err != nil {
		return err
	}
	var conns []*echoConn
	for _, n := range r.nodes {
		c, err := r.awaitStream(ctx, r.newInterceptRoute(u, n))
		if err != nil {
			return err
		}
		defer c.close()
		conns = append(conns, c)
	}
	for _, s := range r.servers {
		if err := r.net.SetBoth(u.host.Name, s.host.Name, netsim.Rule{Cut: true}); err != nil {
			return err
		}
	}
	r.forgetUser(u)
	revoke := func(ctx context.Context) error { return r.measureDenial(ctx, u, conns) }
	if err := sequence(ctx, revoke, r.awaitModel); err != nil {
		return err
	}
	return errors.Join(u.process.Kill(), r.stopUser(u))
}

// measureDenial denies u and records the time until it has lost all of conns.
func (r *run) measureDenial(ctx context.Context, u *user, conns []*echoConn) error {
	start := time.Now()
	if err := r.command("admin", "identity", "deny", "client/"+u.name, "--reason", "stolen")(ctx); err != nil {
		return err
	}
	for _, c := range conns {
		if err := r.awaitRevoked(ctx, c); err != nil {
			return err
		}
	}
	took := time.Since(start).Round(time.Millisecond)
	r.logf("  the denial took effect within %s", took)
	r.result.Denials = append(r.result.Denials, took)
	return nil
}

// awaitRevoked waits until c breaks and new connections reach the application.
func (r *run) awaitRevoked(ctx context.Context, c *echoConn) error {
	for start := time.Now(); ; {
		waited := time.Since(start)
		open := c.exchange(1) == nil
		backend, _ := c.route.request(ctx, 1)
		if !open && backend == c.route.fallback {
			r.count(string(CheckRevocation), 1)
			return nil
		}
		if waited > revocationTimeout {
			return &Violation{CheckRevocation, fmt.Sprintf("%s, %s after the denial: open connection works: %t; new connections reach %q",
				c.route.name, revocationTimeout, open, backend)}
		}
		if err := retry.Sleep(ctx, exchangeInterval); err != nil {
			return err
		}
	}
}

// expireClient checks that a user's certificate renews itself during the grace period, and
// that only a login helps after it.
func (r *run) expireClient(ctx context.Context) error {
	u, err := r.addGuest()
	if err != nil {
		return err
	}
	login, err := r.prepareLogin(ctx, u)
	if err != nil {
		return err
	}
	intercept := func(ctx context.Context) error { return r.startIntercept(ctx, u, r.newLocalPort(), guestPort) }
	refused := func(ctx context.Context) error {
		if out := r.runAs(ctx, u, "list", "-A"); out.code == 0 {
			return &Violation{CheckRevocation, "an expired certificate works: " + out.String()}
		}
		return nil
	}
	return sequence(ctx, r.expireCertificate(u.credentials, withinGrace), intercept, apply(r.stopUser, u),
		r.expireCertificate(u.credentials, beyondGrace), refused, r.diagnosesAs(u, "certificate", "expired"),
		login, intercept, apply(r.stopUser, u))
}

// expireCertificate returns an action that replaces the certificate in dir with one that
// expired the given time ago.
func (r *run) expireCertificate(dir string, ago time.Duration) action {
	return func(context.Context) error {
		ca, caErr := pki.LoadCA(r.cluster.Path(provision.CADir))
		old, err := pki.LoadCredentials(dir)
		if err := errors.Join(err, caErr); err != nil {
			return err
		}
		r.logf("  let the certificate of %s expire %s ago", old.ID.Name, ago)
		template := pki.Template{ID: old.ID}
		if old.ID.Role.IsUser() {
			template.Cutoff = new(pki.Generation(old.Leaf())) // or it would seem older than the latest repair, and be revoked
		}
		expired, err := ca.Issue(template, time.Now().Add(-ago-pki.DefaultTTL(old.ID.Role)))
		if err != nil {
			return err
		}
		for _, name := range []string{pki.RootFile, pki.ChainFile, pki.KeyFile} {
			err = errors.Join(err, os.Remove(filepath.Join(dir, name)))
		}
		return errors.Join(err, expired.Write(dir))
	}
}
