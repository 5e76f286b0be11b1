package admin

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// peerView is the output form of a Raft member.
type peerView struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Address string `json:"address"`
	Leader  bool   `json:"leader"`
	Voter   bool   `json:"voter"`
}

func viewPeer(p *operatorv1.Peer) peerView {
	return peerView{ID: p.GetId(), Name: p.GetName(), Address: p.GetAddress(), Leader: p.GetLeader(), Voter: p.GetVoter()}
}

func newListPeersCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list-peers",
		Short: "List Raft members",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.ListPeers(q.Ctx, &operatorv1.ListPeersRequest{})
			if err != nil {
				return err
			}
			items := render.Map(r.GetPeers(), viewPeer)
			p := a.Printer()
			if p.Format == render.JSON || p.Format == render.YAML {
				return render.Object(p, map[string]any{"items": items, "term": r.GetTerm()}, nil)
			}
			return render.List(p, items, 0, "replicas", []render.Column[peerView]{
				{Name: "NAME", Value: func(p peerView) string { return p.Name }},
				{Name: "ADDRESS", Value: func(p peerView) string { return p.Address }},
				{Name: "LEADER", Value: func(p peerView) string { return render.YesNo(p.Leader) }},
				{Name: "VOTER", Value: func(p peerView) string { return render.YesNo(p.Voter) }},
				{Name: "ID", Value: func(p peerView) string { return p.ID }},
			})
		}),
	}
}

// transferView is the result of a leadership transfer.
type transferView struct {
	From   string `json:"from"`
	Leader string `json:"leader"`
}

func newTransferCmd(a *cli.App) *cobra.Command {
	var to string
	cmd := &cobra.Command{
		Use:   "transfer-leadership",
		Short: "Transfer leadership to another server",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.TransferLeadership(q.Ctx, &operatorv1.TransferLeadershipRequest{To: to})
			if err != nil {
				return err
			}
			v := transferView{From: r.GetFrom(), Leader: r.GetLeader()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				if v.From == v.Leader {
					_, err := fmt.Fprintf(w, "%s is still the leader\n", render.Clean(v.Leader))
					return err
				}
				_, err := fmt.Fprintf(w, "leadership transferred from %s to %s\n", render.Clean(v.From), render.Clean(v.Leader))
				return err
			})
		}),
	}
	cmd.Flags().StringVar(&to, "to", "", "Name or ID of the target `server` (default: chosen by the leader)")
	cli.CompleteFlag(cmd, "to", a.CompleteServers())
	return cmd
}

// membershipTimeout is long because a new server must catch up before it becomes a
// voter.
const membershipTimeout = 2 * time.Minute

func newAddPeerCmd(a *cli.App) *cobra.Command {
	var id, replaces string
	cmd := &cobra.Command{
		Use:   "add-peer ADDRESS",
		Short: "Add a running server to the cluster",
		Long: `Add a running server to the cluster.

ADDRESS is the server's host:port. The server becomes a voter once it has caught
up with the log.`,
		Args: cli.OneArg("a server ADDRESS"),
		RunE: a.WithAPITimeout(membershipTimeout, func(q cli.Request) error {
			// An unknown server is not an error, because the command may be a repetition.
			if replaces != "" && isAbsentPeer(q, replaces) {
				a.Warn(fmt.Sprintf("server %q is not a member, so no server is removed; see `trivet operator raft list-peers`", replaces))
			}
			r, err := q.API.AddPeer(q.Ctx, &operatorv1.AddPeerRequest{Id: id, Address: q.Args[0], Replaces: replaces})
			if err != nil {
				return err
			}
			return printPeer(a, r.GetPeer(), "added as a voter")
		}),
	}
	cmd.Flags().StringVar(&id, "id", "", "Fail unless the server has this `ID`")
	cmd.Flags().StringVar(&replaces, "replaces", "", "Name or ID of a `server` to remove once the new one is a voter")
	cli.CompleteFlag(cmd, "replaces", a.CompleteServers())
	return cmd
}

// isAbsentPeer reports whether the members can be listed and none has the name or ID.
func isAbsentPeer(q cli.Request, nameOrID string) bool {
	r, err := q.API.ListPeers(q.Ctx, &operatorv1.ListPeersRequest{})
	return err == nil && len(r.GetPeers()) > 0 &&
		!slices.ContainsFunc(r.GetPeers(), func(p *operatorv1.Peer) bool { return p.GetName() == nameOrID || p.GetId() == nameOrID })
}

func newRemovePeerCmd(a *cli.App) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use:   "remove-peer NAME",
		Short: "Remove a server from the cluster by name or ID",
		Args:  cli.OneArg("a server NAME or ID"),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteServers()),
		RunE: a.WithAPITimeout(membershipTimeout, func(q cli.Request) error {
			r, err := q.API.RemovePeer(q.Ctx, &operatorv1.RemovePeerRequest{Id: q.Args[0], Force: force})
			if err != nil {
				return err
			}
			return printPeer(a, r.GetPeer(), "removed; stop it and do not reuse its data directory")
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "Remove the server even if the remaining ones currently lack a quorum")
	return cmd
}

func printPeer(a *cli.App, p *operatorv1.Peer, outcome string) error {
	v := viewPeer(p)
	return render.Object(a.Printer(), v, func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "%s (%s) %s\n", render.Clean(v.Name), v.ID, outcome)
		return err
	})
}

// raftInfoView is the output form of a server's local Raft status.
type raftInfoView struct {
	Name           string `json:"name"`
	ID             string `json:"id"`
	State          string `json:"state"`
	Term           uint64 `json:"term"`
	Leader         string `json:"leader"`
	FirstIndex     uint64 `json:"firstIndex"`
	LastIndex      uint64 `json:"lastIndex"`
	CommitIndex    uint64 `json:"commitIndex"`
	AppliedIndex   uint64 `json:"appliedIndex"`
	Revision       uint64 `json:"revision"`
	SnapshotIndex  uint64 `json:"snapshotIndex"`
	LogBytes       uint64 `json:"logBytes,omitempty"`
	LastContact    string `json:"lastContact,omitempty"`
	CommandVersion uint32 `json:"commandVersion"`
	Schema         uint32 `json:"schema"`
	RestoreEpoch   uint64 `json:"restoreEpoch"`
	ClusterID      string `json:"clusterId"`
}

func newRaftInfoCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "info",
		Short: "Show a server's Raft status",
		Long: `Show a server's Raft status.

Use --server to select the server.`,
		Args: cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.RaftInfo(q.Ctx, &operatorv1.RaftInfoRequest{})
			if err != nil {
				return err
			}
			v := raftInfoView{
				Name: r.GetName(), ID: r.GetId(), State: r.GetState(), Term: r.GetTerm(), Leader: r.GetLeaderName(),
				FirstIndex: r.GetFirstIndex(), LastIndex: r.GetLastIndex(), CommitIndex: r.GetCommitIndex(),
				AppliedIndex: r.GetAppliedIndex(), Revision: r.GetRevision(), SnapshotIndex: r.GetSnapshotIndex(),
				LogBytes: r.GetLogBytes(), CommandVersion: r.GetCommandVersion(), Schema: r.GetSchema(),
				RestoreEpoch: r.GetRestoreEpoch(), ClusterID: r.GetClusterId(),
			}
			if d := time.Duration(r.GetLastContact()); d > 0 {
				v.LastContact = d.Round(time.Millisecond).String()
			}
			number := func(n uint64) string { return strconv.FormatUint(n, 10) }
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				for _, line := range [][2]string{
					{"server", v.Name + " (" + v.ID + ")"},
					{"state", v.State},
					{"leader", v.Leader},
					{"term", number(v.Term)},
					{"log", number(v.FirstIndex) + " to " + number(v.LastIndex)},
					{"committed", number(v.CommitIndex)},
					{"applied", number(v.AppliedIndex)},
					{"revision", number(v.Revision)},
					{"snapshot", number(v.SnapshotIndex)},
					{"log size", render.Bytes(v.LogBytes)},
					{"last contact", v.LastContact},
					{"cluster", v.ClusterID},
					{"restore epoch", number(v.RestoreEpoch)},
				} {
					if _, err := fmt.Fprintf(w, "%-14s %s\n", line[0], render.Clean(line[1])); err != nil {
						return err
					}
				}
				return nil
			})
		}),
	}
}
