//go:build linux

package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// bundleBytes is the size of an uploaded bundle.
const bundleBytes = 1 << 20

// An operation is prepared, and has not begun. Any of its fields may be unset.
type operation struct {
	// subject is the server that the operation starts, before its command.
	subject *server
	// args are the operator's command.
	args []string
	// ended is a probe for an operation that outlasts its command.
	ended action

	// offline is the only server, if it must not run until the command has succeeded.
	offline *server
	// joins is set if the subject is not a member until the command has succeeded.
	joins bool
	// lacksSpare is set if the quorum needs every running member.
	lacksSpare bool
	// needsAll is set if the command rightly refuses to work while a server is down.
	needsAll bool
	// revokes is set if the operation revokes the certificates of all users but the operator.
	revokes bool
	// rollback is set for a restore.
	rollback *rollback
	// output is a file that the command refuses to overwrite.
	output string

	// verify checks the effect of the completed operation, and tidy then returns to three servers.
	verify, tidy action
}

// prepareSnapshot stops a follower until the others have compacted the entries that it needs.
func (r *run) prepareSnapshot(ctx context.Context) error {
	s := pick(r, r.others(r.leader)...)
	r.op = &operation{subject: s, ended: r.logs(s, "nstalled remote snapshot")}
	if err := r.killServer(s); err != nil {
		return err
	}
	// The second new snapshot is far enough ahead, and by then the log's cache has forgotten the entries too.
	seen := map[string]bool{}
	return r.await(ctx, CheckFault, func(ctx context.Context) (err error) {
		for len(seen) < 3 && err == nil {
			seen[append(listSnapshots(r.leader), "none")[0]] = true
			err = r.callServer(ctx, r.leader, put("custom/flood", []byte("value")))
		}
		return err
	})
}

// prepareRestore saves a snapshot, and then makes changes by which a restore can be recognized.
func (r *run) prepareRestore(ctx context.Context) error {
	file := r.cluster.Path(r.newName("backup") + ".snap")
	back := &rollback{saving: time.Now(), revived: r.newName("custom/revived"), undone: r.newName("custom/undone")}
	r.op = &operation{args: []string{"admin", "snapshot", "restore", file, "--force"}, rollback: back}
	if err := sequence(ctx, r.command("admin", "set", back.revived, "value"), r.command("admin", "snapshot", "save", file)); err != nil {
		return err
	}
	back.saved = time.Now()
	return sequence(ctx, r.command("admin", "unset", back.revived), r.command("admin", "set", back.undone, "value"))
}

// prepareRestoreNew also replaces the servers with ones that have only the original keys.
func (r *run) prepareRestoreNew(ctx context.Context) error {
	// The pause is for the certificates, which are dated in seconds.
	err := sequence(ctx, r.prepareRestore, pause(time.Second), apply(r.destroyServer, r.servers...),
		apply(r.startFresh, r.servers...), r.awaitServers)
	if err != nil {
		return err
	}
	r.op.revokes, r.op.rollback.fromEmpty = true, true
	// The new servers need not take writes from an older operator, and the restore revokes a newer one.
	newcomer, err := r.addIdentity(provision.OperatorDir, r.newName("newcomer"), r.callers)
	r.setWriters(r.operator, newcomer)
	return errors.Join(err, r.awaitLeader(ctx))
}

// prepareRecovery stops a server, and destroys the others.
func (r *run) prepareRecovery(ctx context.Context) error {
	s, stored := pick(r, r.servers...), time.Now()
	certificate := filepath.Join(r.operator.credentials, pki.ChainFile)
	r.op = &operation{
		args: []string{
			"admin", "server", "recover", "self=" + s.Config.Advertise, "--dir", s.Config.DataDir, "--operator", certificate, "--force",
		},
		offline: s, lacksSpare: true, revokes: true, tidy: steps(r.joinsServer(nil), r.joinsServer(nil)),
	}
	if err := r.checkLedger(ctx, []*server{s}, nil); err != nil {
		return err
	}
	err := sequence(ctx, apply(pick(r, r.shutDown, r.killServer), s), apply(r.destroyServer, r.others(s)...))
	r.ledger.excuse(stored)
	r.servers = []*server{s}
	return errors.Join(err, r.writeContext(r.operator))
}

// prepareRecoveredStart runs the recovery, which the server completes when it starts.
func (r *run) prepareRecoveredStart(ctx context.Context) error {
	if err := r.prepareRecovery(ctx); err != nil {
		return err
	}
	recovery := r.command(r.op.args...)
	r.op.subject = r.op.offline
	r.op.offline, r.op.args = nil, nil
	return recovery(ctx)
}

// prepareAddition makes a fourth server ready to join.
func (r *run) prepareAddition(ctx context.Context) error {
	spare := pick(r, r.others(r.leader)...)
	err := r.prepareAdmission(ctx, nil)
	r.op.tidy = steps(r.command("admin", "server", "remove", spare.Name), func(context.Context) error {
		spare.mayExit = true // it has been removed
		return r.discardServer(spare)
	})
	return err
}

func (r *run) prepareReplacement(ctx context.Context) error {
	old := pick(r, r.leader, pick(r, r.others(r.leader)...))
	if err := sequence(ctx, apply(r.destroyServer, old), r.awaitServers, r.awaitLeader); err != nil {
		return err
	}
	return r.prepareAdmission(ctx, old)
}

func (r *run) prepareAdmission(ctx context.Context, old *server) error {
	s, args, err := r.prepareJoin(ctx, old)
	r.op = &operation{subject: s, args: args, joins: true, needsAll: true, lacksSpare: old != nil}
	r.op.verify = r.eventually(CheckStatus, func(ctx context.Context) error { return r.callServer(ctx, s, r.checkVoters) })
	return err
}

// checkVoters checks that exactly the servers of the model are members, and that all of them vote.
func (r *run) checkVoters(ctx context.Context, c operatorsvc.OperatorClient) error {
	status, err := c.Status(ctx, &operatorv1.StatusRequest{})
	if err != nil {
		return err
	}
	got, want := map[string]bool{}, map[string]bool{}
	for _, member := range status.GetServers() {
		got[member.GetAddress()] = member.GetVoter()
	}
	for _, address := range r.serverAddresses() {
		want[address] = true
	}
	return compareReport("the list of voters", got, want)
}

func (r *run) prepareTransfer(context.Context) error {
	r.op = &operation{args: []string{"admin", "server", "transfer"}}
	return nil
}

func (r *run) prepareBackup(context.Context) error {
	file := r.cluster.Path(r.newName("backup") + ".snap")
	r.op = &operation{
		args: []string{"admin", "snapshot", "save", file}, output: file, verify: r.command("admin", "snapshot", "inspect", file),
	}
	return nil
}

// prepareRotation expects a new issuing CA, with which the servers let a user log in.
func (r *run) prepareRotation(ctx context.Context) error {
	before, err := r.readIssuer(ctx)
	isNew := func(ctx context.Context) error {
		now, err := r.readIssuer(ctx)
		if err == nil && now == before {
			return &Violation{CheckCommands, "the active issuing CA is still " + before}
		}
		return err
	}
	r.op = &operation{args: []string{"admin", "ca", "rotate", "--dir", r.Dir}}
	r.op.verify = steps(r.eventually(CheckCommands, isNew), r.useLogin)
	return err
}

// readIssuer returns the ID of the active issuing CA.
func (r *run) readIssuer(ctx context.Context) (id string, err error) {
	err = r.callServer(ctx, r.workingServers()[0], func(ctx context.Context, c operatorsvc.OperatorClient) error {
		authority, err := c.GetAuthority(ctx, &operatorv1.GetAuthorityRequest{})
		for _, issuer := range authority.GetIssuers() {
			if issuer.GetActive() {
				id = issuer.GetId()
			}
		}
		return err
	})
	return id, err
}

// prepareRetirement keeps the certificates of the node and the developer, and not that of a thief.
func (r *run) prepareRetirement(ctx context.Context) error {
	thief, err := r.addGuest()
	if err := errors.Join(err, r.prepareRotation(ctx)); err != nil {
		return err
	}
	r.op.needsAll = true
	r.op.args = append(r.op.args, "--server", pick(r, r.servers...).Config.Advertise, "--retire",
		filepath.Join(r.nodes[0].credentials, pki.ChainFile), filepath.Join(r.developer.credentials, pki.ChainFile))
	isRefused := func(ctx context.Context) error {
		if out := r.runAs(ctx, thief, "list"); out.code == 0 {
			return fmt.Errorf("with a retired certificate, %s", out)
		}
		return nil
	}
	r.op.verify = steps(r.op.verify, r.eventually(CheckDenial, isRefused))
	return r.eventually(CheckCommands, r.succeeds(thief, "list"))(ctx)
}

// prepareUpload pads a bundle with a custom section in its guest.
func (r *run) prepareUpload(context.Context) error {
	name := r.newName("padded")
	section := append([]byte("\x03pad"), randomBytes(bundleBytes)...)
	guest := slices.Concat([]byte(trappingGuest+"\x00"), binary.AppendUvarint(nil, uint64(len(section))), section)
	r.modules.program = "on_signal"
	file, err := r.writeBundle(name, 0, int(eventSignal), guest)
	isListed := func(ctx context.Context) error {
		if out := r.query(ctx, "module", "list"); !strings.Contains(out.stdout, `"`+name+`"`) {
			return fmt.Errorf("%s is missing: %s", name, out)
		}
		return nil
	}
	// A backup fails if no running server has a bundle.
	isStored := r.command("admin", "snapshot", "save", file+".snap")
	r.op = &operation{args: []string{"module", "push", file}, verify: steps(r.eventually(CheckWrites, isListed), isStored)}
	return err
}

// hasOutput reports whether the command has left its file, which must then be complete.
func (op *operation) hasOutput() bool {
	_, err := os.Stat(op.output)
	return err == nil
}
