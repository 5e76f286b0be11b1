package admin

import (
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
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

func newServerCmd(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:        "server",
		Short:      "Add, remove and recover servers, and transfer leadership",
		Long:       `To list the servers, run "trivet status".`,
		Aliases:    []string{"servers"},
		SuggestFor: []string{"raft"},
	})
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 && (args[0] == "list" || args[0] == "ls") {
			return render.Usagef("unknown command %q for %q; did you mean %q?", args[0], cmd.CommandPath(), "trivet status")
		}
		return nil
	}
	cmd.AddCommand(newAddPeerCmd(a), newRemovePeerCmd(a), newTransferCmd(a), newServerPprofCmd(a))
	return cmd
}

// transferView is the result of a leadership transfer.
type transferView struct {
	From   string `json:"from"`
	Leader string `json:"leader"`
}

func newTransferCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:               "transfer [SERVER]",
		Short:             "Transfer leadership to another server",
		Args:              cobra.MaximumNArgs(1),
		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteServers()),
		RunE: a.WithAPI(func(q cli.Request) error {
			var to string // the leader chooses
			if len(q.Args) > 0 {
				to = q.Args[0]
			}
			r, err := q.API.TransferLeadership(q.Ctx, &operatorv1.TransferLeadershipRequest{To: to})
			if err != nil {
				return err
			}
			v := transferView{From: r.GetFrom(), Leader: r.GetLeader()}
			if v.From == v.Leader {
				return a.Printer().Resultf(v, "%s is still the leader", render.Clean(v.Leader))
			}
			return a.Printer().Resultf(v, "leadership transferred from %s to %s", render.Clean(v.From), render.Clean(v.Leader))
		}),
	}
}

// membershipTimeout is long because a new server must catch up before it becomes a
// voter.
const membershipTimeout = 2 * time.Minute

func newAddPeerCmd(a *cli.App) *cobra.Command {
	var replaces string
	cmd := &cobra.Command{
		Use:   "add ADDRESS",
		Short: "Add a running server to the cluster",
		Long: `ADDRESS is the server's host:port. The server becomes a voter once it has caught
up with the log.`,
		Args: cli.OneArg("a server ADDRESS"),
		RunE: a.WithAPITimeout(membershipTimeout, func(q cli.Request) error {
			if _, _, err := net.SplitHostPort(q.Args[0]); err != nil {
				return render.Usagef("%v", err).WithHint("give the server's host and port, as in 192.0.2.4:7400")
			}
			before, _ := q.API.Status(q.Ctx, &operatorv1.StatusRequest{}) // AddPeer reports the same errors
			members := before.GetServers()
			isReplaced := func(s *operatorv1.Server) bool { return s.GetName() == replaces || s.GetId() == replaces }
			removes := slices.ContainsFunc(members, isReplaced)
			// An unknown server is not an error, because the command may be a repetition.
			if replaces != "" && len(members) > 0 && !removes {
				a.Warn(fmt.Sprintf("server %q is not a member, so no server is removed; see `trivet status`", replaces))
			}
			r, err := q.API.AddPeer(q.Ctx, &operatorv1.AddPeerRequest{Address: q.Args[0], Replaces: replaces})
			if err != nil {
				return err
			}
			outcome := "added as a voter"
			if slices.ContainsFunc(members, func(s *operatorv1.Server) bool { return s.GetId() == r.GetPeer().GetId() && s.GetVoter() }) {
				outcome = "was already a voter"
			}
			if removes && replaces != "" {
				outcome += "; " + render.Clean(replaces) + " was removed"
			}
			return printPeer(a, r.GetPeer(), outcome)
		}),
	}
	cmd.Flags().StringVar(&replaces, "replaces", "", "Name or ID of the stopped `server` that the new one replaces")
	cli.CompleteFlag(cmd, "replaces", a.CompleteServers())
	return cmd
}

func newRemovePeerCmd(a *cli.App) *cobra.Command {
	var force bool
	cmd := &cobra.Command{
		Use:     "remove NAME",
		Aliases: []string{"delete"},
		Short:   "Remove a server from the cluster by name or ID",
		Args:    cli.OneArg("a server NAME or ID"),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteServers()),
		RunE: a.WithAPITimeout(membershipTimeout, func(q cli.Request) error {
			r, err := q.API.RemovePeer(q.Ctx, &operatorv1.RemovePeerRequest{Id: q.Args[0], Force: force})
			if err != nil {
				return err
			}
			return printPeer(a, r.GetPeer(), "removed; stop it")
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "Remove the server even if the remaining ones currently lack a quorum")
	return cmd
}

func printPeer(a *cli.App, p *operatorv1.Peer, outcome string) error {
	v := peerView{ID: p.GetId(), Name: p.GetName(), Address: p.GetAddress(), Leader: p.GetLeader(), Voter: p.GetVoter()}
	return a.Printer().Resultf(v, "%s (%s) %s", render.Clean(v.Name), v.ID, outcome)
}
