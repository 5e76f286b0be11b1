//go:build linux

package daemon

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cluster/backup"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
)

// offlineTimeout is the default timeout of a recovery.
const offlineTimeout = 5 * time.Minute

const unchangedHint = "nothing was changed; stop the server and check that --dir matches its dataDir"

// recoveredView is the output of "admin server recover".
type recoveredView struct {
	DataDir string       `json:"dataDir"`
	Backup  string       `json:"backup"`
	Servers []memberView `json:"servers,omitempty"`
	Skipped []uint64     `json:"skippedEntries,omitempty"`
	// UsersRevoked is set if writes may be lost. Operator then names who keeps their certificates.
	UsersRevoked bool   `json:"usersRevoked"`
	Operator     string `json:"operator,omitempty"`
}

type memberView struct {
	ID      string `json:"id"`
	Address string `json:"address"`
}

type recoverOptions struct {
	dir   string
	force bool
	// skip has the indexes of the log entries to leave out.
	skip []uint
	// operator is the file with the certificate that stays valid.
	operator string
}

func newRecoverCmd(a *cli.App) *cobra.Command {
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover [ID=ADDRESS...] --dir DIR",
		Short: "Recover from a lost quorum or a failing log entry (offline)",
		Long: `The command backs up the data directory of a stopped server, and then makes the
listed servers the only members of the cluster. Run the command with the same
list on every surviving server, and then start them. A server's ID is in its
server-id file. If only one server survives, you can use "self" as its ID.

This is a last resort. Writes that only the lost servers stored are lost, and
uncommitted log entries become committed. Without --force, the command only
shows where the server's log ends, so that you can choose the survivor with the
most recent log, unless "trivet doctor" has named one.

A lost write may have been a denial. The recovery therefore revokes all tokens,
and the certificates of all users but yours. Pass a copy of your tls.crt with
--operator. On Kubernetes, users get new certificates by themselves, and the
flag is not needed.

If "trivet doctor" reports a log entry that no server can apply, stop all
servers. Then run this command on each of them with --skip-entries and without a
list of servers. The membership does not change.`,
		Example: `  trivet admin server recover self=192.0.2.1:7400 --dir /var/lib/trivet-server/data --operator tls.crt
  trivet admin server recover --skip-entries 57 --dir /var/lib/trivet-server/data`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, servers []string) error { return o.run(cmd.Context(), a, servers) },
	}
	f := cmd.Flags()
	f.StringVar(&o.dir, "dir", "", "Data `directory` of a stopped server")
	f.UintSliceVar(&o.skip, "skip-entries", nil, "Skip the log entries with these `numbers`; use it if no server can apply them")
	f.StringVar(&o.operator, "operator", "", "Spare the operator whose certificate is in this `file` (default: that of the context)")
	f.BoolVar(&o.force, "force", false, "Confirm that acknowledged writes may be lost")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func (o *recoverOptions) run(ctx context.Context, a *cli.App, servers []string) error {
	if len(servers)+len(o.skip) == 0 {
		return render.Usagef("name the surviving servers as ID=ADDRESS, or pass --skip-entries")
	}
	members, err := parseMembers(servers)
	if err != nil {
		return err
	}
	if !o.force {
		return o.askForForce(members)
	}
	v := recoveredView{DataDir: o.dir, Skipped: render.Map(o.skip, func(index uint) uint64 { return uint64(index) })}
	for _, m := range members {
		v.Servers = append(v.Servers, memberView{ID: m.ID, Address: m.Address})
	}
	ctx, cancel := a.LocalTimeout(ctx, offlineTimeout)
	defer cancel()
	var refusal error
	chooseOperator := func(cluster string) (operator replica.Operator, _ error) {
		operator, refusal = o.chooseOperator(a, cluster)
		v.UsersRevoked, v.Operator = true, operator.URI
		return operator, refusal
	}
	recovery := replica.Recovery{Members: members, Skip: v.Skipped, Operator: chooseOperator, Revoke: o.operator != ""}
	v.Backup, err = backup.Recover(ctx, o.dir, recovery, a.Now())
	if errors.Is(err, replica.ErrNothingToSkip) {
		v.Skipped = nil
		return a.Printer().Resultf(v, "%s needs no repair, because its log ends before the entries %v; backup saved in %s",
			v.DataDir, o.skip, v.Backup)
	}
	if refusal != nil {
		_ = os.RemoveAll(v.Backup) // it equals the directory
		return refusal
	}
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint("%s", cmp.Or(errs.From(err).Hint, unchangedHint))
	}
	if v.UsersRevoked {
		a.Warn("the server may have missed a denial, so it will revoke all tokens and the certificates of " +
			describeRevoked(v.Operator) + "; repeat the latest denials and policy changes, and then let users log in again")
	}
	if len(members) == 0 {
		return a.Printer().Resultf(v, "recovered %s without the log entries %v; backup saved in %s", v.DataDir, o.skip, v.Backup)
	}
	return a.Printer().Resultf(v, "recovered %s with %d servers; backup saved in %s", v.DataDir, len(v.Servers), v.Backup)
}

// chooseOperator returns the operator who repairs the cluster. A name would not do, because it also
// covers the certificate on a stolen laptop.
func (o *recoverOptions) chooseOperator(a *cli.App, cluster string) (replica.Operator, error) {
	if o.operator == "" && bootstrap.IsVolume(o.dir) {
		return replica.Operator{}, nil
	}
	chain, err := o.readOperator(a)
	var id pki.ID
	if err == nil {
		id, err = pki.CertID(chain[0])
	}
	if err == nil && (id.Role != pki.RoleOperator || id.Cluster != cluster) {
		err = fmt.Errorf("%s is not an operator of cluster %s", id, cluster)
	}
	if err == nil {
		revoked, readErr := pki.ReadRevocations(o.dir)
		err = cmp.Or(readErr, revoked.Check(chain))
	}
	if err != nil {
		cause := errs.From(err).Message
		return replica.Operator{}, render.Usagef("the server may have missed a denial, so only one operator stays trusted: %s", cause).
			WithHint("nothing was changed; copy the tls.crt that you use to this machine, and pass --operator FILE")
	}
	return replica.Operator{URI: id.String(), Cutoff: pki.Generation(chain[0])}, nil
}

// readOperator returns the chain in the file o.operator, or else that of the context.
func (o *recoverOptions) readOperator(a *cli.App) ([]*x509.Certificate, error) {
	path := o.operator
	if path == "" {
		c, err := a.Context()
		if err != nil || c.Credentials == "" {
			return nil, errors.New("none was given")
		}
		path = filepath.Join(c.Credentials, pki.ChainFile)
	}
	data, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
	if err != nil {
		return nil, err
	}
	return pki.ParseChain(data)
}

func describeRevoked(operator string) string {
	if operator == "" {
		return "all users"
	}
	return "all users but " + operator
}

// parseMembers returns a voter for each ID=ADDRESS.
func parseMembers(servers []string) ([]replica.Member, error) {
	var members []replica.Member
	for _, s := range servers {
		id, address, ok := strings.Cut(s, "=")
		if !ok || id == "" || address == "" {
			return nil, render.Usagef("%q is not ID=ADDRESS", s)
		}
		if id == "self" && len(servers) > 1 {
			// Every survivor must write the same members, and "self" would differ between them.
			return nil, render.Usagef("self=ADDRESS must be the only member").WithHint("use the ID in each server's server-id file")
		}
		members = append(members, replica.Member{ID: id, Address: address, Voter: true})
	}
	return members, nil
}

// askForForce returns the error for a run without --force, which says where the server's log ends.
func (o *recoverOptions) askForForce(members []replica.Member) error {
	last, err := replica.LastEntry(o.dir)
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "%w", err).WithHint(unchangedHint)
	}
	premise := "a majority of the servers is permanently lost"
	if len(members) == 0 {
		premise = "all servers are stopped, and that none could apply the entries"
	}
	return render.Usagef("recovery can lose acknowledged writes; this server's log ends in term %d at entry %d", last.Term, last.Index).
		WithHint("pass --force to confirm that %s", premise)
}
