//go:build linux

package chaos

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/test/kit/devtest"
)

// guestLease leaves time to start an intercept and kill servers before it ends.
const guestLease = 20 * time.Second

// restoreDelay lets the running clients reach the empty cluster, which must not end them.
const restoreDelay = 5 * time.Second

// loseServer destroys a server. Its address either refuses connections or is silent.
func (r *run) loseServer(ctx context.Context) error {
	s := r.pickBusyServer(ctx)
	silent := pick(r, true, false)
	if silent {
		r.logf("  disconnect %s", s.Name)
		r.allow(diverts, isTunneled)
	}
	if err := errors.Join(r.setCut(s.host, silent), r.destroyServer(s)); err != nil {
		return err
	}
	return sequence(ctx, r.diagnoses("reachable", s.Name), r.useFeatures, r.awaitModel, r.awaitSink, r.joinsServer(s))
}

// discardServer destroys a server that is no longer a member.
func (r *run) discardServer(old *server) error {
	r.servers = r.others(old)
	return r.destroyServer(old)
}

// joinServer enrolls and admits a new server, in place of old if that is not nil.
func (r *run) joinServer(ctx context.Context, old *server) error {
	s, args, err := r.prepareJoin(ctx, old)
	if err != nil {
		return err
	}
	return sequence(ctx, apply(r.startServer, s), r.eventually(CheckCommands, s.checkListening), r.command(args...), r.awaitServers)
}

// prepareJoin returns a new member that has a token and is not started, and the command that admits it.
func (r *run) prepareJoin(ctx context.Context, old *server) (s *server, args []string, err error) {
	s, err = r.newServer()
	if err != nil {
		return nil, nil, err
	}
	token, err := r.createToken(ctx, "server", s.Name)
	if err != nil {
		return nil, nil, err
	}
	file := r.cluster.Path(s.Name + ".token")
	s.Config.Join, s.Config.Token, s.down = r.serverAddresses(), "@"+file, true
	args = []string{"admin", "server", "add", s.Config.Advertise}
	if old != nil {
		args = append(args, "--replaces", old.Name)
	}
	r.servers = append(r.others(old), s)
	return s, args, os.WriteFile(file, []byte(token), 0o600)
}

func (s *server) checkListening(ctx context.Context) error {
	_, err := devtest.Metric(ctx, s.Process, "trivet_build_info")
	return err
}

// joinsServer returns an action that calls joinServer.
func (r *run) joinsServer(old *server) action {
	return func(ctx context.Context) error { return r.joinServer(ctx, old) }
}

// replaceServers replaces all servers in turn. No node or client is told. A restarted node
// must then find the new servers and get its bundles from them.
func (r *run) replaceServers(ctx context.Context) error {
	for _, old := range slices.Clone(r.servers) {
		stopFirst := []action{apply(r.destroyServer, old), r.joinsServer(old)}
		addFirst := []action{r.joinsServer(nil), r.command("admin", "server", "remove", old.Name), apply(r.discardServer, old)}
		if err := sequence(ctx, append(pick(r, stopFirst, addFirst), r.awaitModel)...); err != nil {
			return err
		}
	}
	return sequence(ctx, r.restartAnyNode, r.useFeatures)
}

// readdressInTurn moves one server after another. No node or client is told.
func (r *run) readdressInTurn(ctx context.Context) error {
	for _, s := range r.servers {
		err := sequence(ctx, apply(r.killServer, s), apply(r.assignAddress, s), apply(r.startWithPeers, s), r.awaitServers, r.awaitModel)
		if err != nil {
			return err
		}
	}
	return r.useFeatures(ctx)
}

// readdressAtOnce leaves no known address, so nodes and clients need new configurations.
func (r *run) readdressAtOnce(ctx context.Context) error {
	r.allow(damagesAnything, isTunneled)
	reconfigureNode := func(n *node) error {
		n.config["servers"] = r.serverAddresses()
		return errors.Join(r.killNode(n), r.startNode(n))
	}
	reconfigureUser := func(u *user) error { return errors.Join(u.process.Kill(), r.writeContext(u), u.process.Start()) }
	return sequence(ctx,
		apply(r.killServer, r.servers...), apply(r.assignAddress, r.servers...), apply(r.startWithPeers, r.servers...), r.awaitServers,
		r.diagnoses("address", "be reached"), apply(r.writeContext, r.operator), r.diagnoses("connected", r.nodes[0].Name),
		apply(reconfigureNode, r.nodes...), r.awaitNodes, apply(reconfigureUser, r.users...))
}

// killMajority kills all servers but one.
func (r *run) killMajority(ctx context.Context) (survivor *server, lost []*server, err error) {
	r.allow(failsNew, isOutbound)
	survivor = pick(r, r.servers...)
	lost = r.others(survivor)
	return survivor, lost, apply(r.killServer, lost...)(ctx)
}

// loseQuorum checks that nodes alone keep intercepts going, end a lease, and stop stealing
// for a dead client.
func (r *run) loseQuorum(ctx context.Context) error {
	dying, err := r.startGuestIntercept(ctx, guestPort)
	if err != nil {
		return err
	}
	leased, err := r.startGuestIntercept(ctx, secondGuestPort, "--for", guestLease.String())
	if err != nil {
		return err
	}
	r.forgetUser(dying)
	r.forgetUser(leased)
	_, lost, err := r.killMajority(ctx)
	if err := errors.Join(err, dying.process.Kill()); err != nil {
		return err
	}
	return sequence(ctx, r.diagnoses("leader", ""), r.awaitModel, r.awaitSink, apply(r.startServer, lost...), r.awaitServers,
		r.command("stop", dying.name), apply(r.stopUser, dying, leased))
}

// destroyQuorum recovers the cluster from its last server.
func (r *run) destroyQuorum(ctx context.Context) error {
	s, _, err := r.killMajority(ctx)
	if err != nil {
		return err
	}
	return sequence(ctx, r.diagnoses("leader", ""), r.awaitModel, r.recoversFrom(s), r.joinsServer(nil), r.joinsServer(nil), r.useFeatures)
}

// recoversFrom returns an action that makes s the only member.
func (r *run) recoversFrom(s *server) action {
	return func(ctx context.Context) error {
		r.servers = []*server{s}
		if s.Running() {
			if err := r.shutDown(s); err != nil {
				return err
			}
		}
		self := "self=" + s.Config.Advertise
		certificate := filepath.Join(r.operator.credentials, pki.ChainFile)
		args := []string{"admin", "server", "recover", self, "--dir", s.Config.DataDir, "--operator", certificate}
		return sequence(ctx, apply(r.writeContext, r.operator), r.forcing("can lose acknowledged writes", args...),
			r.reissuing(apply(r.startServer, s), r.awaitServers))
	}
}

// reissuing returns an action for a repair that revokes the certificates of all users but the operator.
// Those with a running command then get new ones, and start it again.
func (r *run) reissuing(repair ...action) action {
	restart := func(u *user) error {
		err := errors.Join(killIfRunning(u.process), os.RemoveAll(u.credentials))
		_, issueErr := r.cluster.Issue(provision.ClientsDir, u.name)
		return errors.Join(err, issueErr, r.writeContext(u), u.process.Start())
	}
	return func(ctx context.Context) error {
		r.allow(damagesAnything, isTunneled)
		users := r.users
		r.users = nil // their commands may exit
		// A recovered server answers no read until it has revoked the certificates.
		err := sequence(ctx, steps(repair...), r.eventually(CheckWrites, r.checkKeys), apply(restart, users...))
		r.users = users
		return err
	}
}

// restoreOnFreshServers destroys all servers. Changes since the snapshot must be undone on
// the nodes too, which requires a bundle that only the snapshot contains.
func (r *run) restoreOnFreshServers(ctx context.Context) error {
	file, version, written := r.cluster.Path(r.newName("snapshot")), r.modules.version, len(r.written)
	if err := sequence(ctx, r.command("admin", "snapshot", "save", file), r.writeKey, r.rollOut); err != nil {
		return err
	}
	r.modules.version, r.written = version, r.written[:written]
	for _, n := range r.nodes {
		r.allow(damagesAnything, n.carries)
		n.mayLoseEvents = true // an empty cluster has no modules
	}
	return sequence(ctx, apply(r.destroyServer, r.servers...), r.diagnoses("address", "be reached"),
		apply(r.startFresh, r.servers...), r.awaitServers,
		pause(restoreDelay), r.reissuing(r.command("admin", "snapshot", "restore", file, "--force")), r.awaitModel, r.useFeatures)
}

// expireServer restarts a server with an expired certificate, which it must renew itself.
func (r *run) expireServer(ctx context.Context) error {
	s := r.pickBusyServer(ctx)
	expire := r.expireCertificate(s.Config.Credentials, pick(r, withinGrace, beyondGrace))
	return sequence(ctx, apply(r.killServer, s), expire, apply(r.startServer, s))
}
