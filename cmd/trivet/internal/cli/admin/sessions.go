package admin

import (
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// sessionView is the output form of a client or agent session.
type sessionView struct {
	ID        string     `json:"id"`
	Kind      string     `json:"kind"`
	Name      string     `json:"name"`
	Namespace string     `json:"namespace,omitempty"`
	PodName   string     `json:"podName,omitempty"`
	Version   string     `json:"version,omitempty"`
	Identity  string     `json:"identity,omitempty"`
	CreatedAt *time.Time `json:"createdAt,omitempty"`
	// Attached lists the servers on which the session has open streams.
	Attached []string `json:"attached"`
}

func viewSession(s *operatorv1.Session) sessionView {
	v := sessionView{
		ID: s.GetId(), Kind: s.GetKind(), Name: s.GetName(), Namespace: s.GetNamespace(), PodName: s.GetPodName(),
		Version: s.GetVersion(), Identity: s.GetIdentity(), CreatedAt: render.OptionalTime(s.GetCreatedAt()), Attached: s.GetAttached(),
	}
	if v.Attached == nil {
		v.Attached = []string{}
	}
	return v
}

func newSessionsCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "sessions",
		Short: "List the sessions of clients and agents",
		Long: `List the sessions of clients and agents.

Requires the operator or viewer role.`,
		Args: cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			rows, revision, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Session, string, uint64, error) {
				r, err := q.API.ListSessions(q.Ctx, &operatorv1.ListSessionsRequest{Page: p})
				return r.GetSessions(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			return render.List(a.Printer(), render.Map(rows, viewSession), revision, "sessions", []render.Column[sessionView]{
				{Name: "ID", Value: func(s sessionView) string { return s.ID }},
				{Name: "KIND", Value: func(s sessionView) string { return s.Kind }},
				{Name: "NAME", Value: func(s sessionView) string { return s.Name }},
				{Name: "NAMESPACE", Value: func(s sessionView) string { return s.Namespace }},
				{Name: "SERVERS", Value: func(s sessionView) string { return strings.Join(s.Attached, ",") }},
				{Name: "AGE", Value: func(s sessionView) string { return a.Age(s.CreatedAt) }},
				{Name: "POD", Wide: true, Value: func(s sessionView) string { return s.PodName }},
				{Name: "VERSION", Wide: true, Value: func(s sessionView) string { return s.Version }},
				{Name: "IDENTITY", Wide: true, Value: func(s sessionView) string { return s.Identity }},
			})
		}),
	}
}
