// Package intercept implements the "trivet intercept" command.
package intercept

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// interceptView is the output form of an intercept.
type interceptView struct {
	ID              string     `json:"id"`
	Name            string     `json:"name"`
	Workload        string     `json:"workload"`
	OnlyPod         string     `json:"onlyPod,omitempty"`
	OtherWorkloads  []string   `json:"otherWorkloads,omitempty"`
	Namespace       string     `json:"namespace"`
	Client          string     `json:"client"`
	ClientSessionID string     `json:"clientSessionId"`
	Identity        string     `json:"identity,omitempty"`
	Disposition     string     `json:"disposition"`
	OwnerState      string     `json:"ownerState,omitempty"`
	Message         string     `json:"message,omitempty"`
	PodName         string     `json:"podName,omitempty"`
	PodIP           string     `json:"podIp,omitempty"`
	ContainerPort   int32      `json:"containerPort"`
	ServicePortName string     `json:"servicePortName,omitempty"`
	Filter          string     `json:"filter,omitempty"`
	Wiretap         bool       `json:"wiretap,omitempty"`
	Catch           string     `json:"catch,omitempty"`
	TargetHost      string     `json:"targetHost"`
	TargetPort      int32      `json:"targetPort"`
	CreatedAt       *time.Time `json:"createdAt,omitempty"`
	ModifiedAt      *time.Time `json:"modifiedAt,omitempty"`
	LeaseUntil      *time.Time `json:"leaseUntil,omitempty"`
	ModifyRevision  uint64     `json:"modifyRevision"`
}

func viewIntercept(i *operatorv1.Intercept) interceptView {
	disposition := effectiveDisposition(i)
	if disposition == "ACTIVE" && i.GetFailedPods() > 0 {
		disposition = "PARTIAL"
	}
	return interceptView{
		ID: i.GetId(), Name: i.GetName(), Workload: i.GetWorkload(), Namespace: i.GetNamespace(),
		OnlyPod: i.GetOnlyPod(), OtherWorkloads: i.GetOtherWorkloads(),
		Client: i.GetClient(), ClientSessionID: i.GetClientSessionId(), Identity: i.GetIdentity(),
		Disposition: disposition, OwnerState: i.GetOwnerState(), Message: i.GetMessage(),
		PodName: i.GetPodName(), PodIP: i.GetPodIp(), ContainerPort: i.GetContainerPort(), ServicePortName: i.GetServicePortName(),
		Filter: shapeOf(i).String(), Wiretap: i.GetWiretap(), Catch: i.GetCatch(),
		TargetHost: i.GetTargetHost(), TargetPort: i.GetTargetPort(), CreatedAt: render.OptionalTime(i.GetCreatedAt()),
		ModifiedAt: render.OptionalTime(i.GetModifiedAt()), LeaseUntil: render.OptionalTime(i.GetLeaseUntil()), ModifyRevision: i.GetModifyRevision(),
	}
}

// effectiveDisposition returns NO_CLIENT for an approved intercept that gets no traffic
// because its owner is away.
func effectiveDisposition(i *operatorv1.Intercept) string {
	if i.GetDisposition() == "ACTIVE" && i.GetOwnerState() == "AWAY" {
		return "NO_CLIENT"
	}
	return i.GetDisposition()
}

// scope names the pods that the intercept covers.
func (i interceptView) scope() string {
	if i.OnlyPod != "" {
		return "pod/" + i.OnlyPod
	}
	return strings.Join(append([]string{i.Workload}, i.OtherWorkloads...), ",")
}

func (i interceptView) port() string {
	text := strconv.Itoa(int(i.ContainerPort))
	if i.ServicePortName != "" {
		text = i.ServicePortName + ":" + text
	}
	return text
}

// target returns the address of the local process. A catch has none.
func (i interceptView) target() string {
	if i.Catch != "" {
		return ""
	}
	return fmt.Sprintf("%s:%d", i.TargetHost, i.TargetPort)
}

func interceptColumns(a *cli.App) []render.Column[interceptView] {
	return []render.Column[interceptView]{
		{Name: "NAME", Value: func(i interceptView) string { return i.Name }},
		{Name: "WORKLOAD", Value: interceptView.scope},
		{Name: "NAMESPACE", Value: func(i interceptView) string { return i.Namespace }},
		{Name: "CLIENT", Value: func(i interceptView) string { return i.Client }},
		{Name: "STATE", Value: func(i interceptView) string { return i.Disposition }},
		{Name: "OWNER", Value: func(i interceptView) string { return i.OwnerState }},
		{Name: "PORT", Value: interceptView.port},
		{Name: "TARGET", Value: interceptView.target},
		{Name: "AGE", Value: func(i interceptView) string { return a.Age(i.CreatedAt) }},
		{Name: "FILTER", Value: func(i interceptView) string { return describeTraffic(i.Filter, i.Wiretap, i.Catch) }},
		{Name: "ID", Wide: true, Value: func(i interceptView) string { return i.ID }},
		{Name: "POD", Wide: true, Value: func(i interceptView) string { return i.PodName }},
		{Name: "MESSAGE", Wide: true, Value: func(i interceptView) string { return i.Message }},
	}
}

func newListCmd(a *cli.App) *cobra.Command {
	var own bool
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List intercepts",
		Long: `List intercepts.

Clients see their own intercepts. Operators see all of them.`,
		Args: cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			rows, revision, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Intercept, string, uint64, error) {
				r, err := q.API.ListIntercepts(q.Ctx, &operatorv1.ListInterceptsRequest{Namespace: a.Flags.Namespace, Own: own, Page: p})
				return r.GetIntercepts(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			return render.List(a.Printer(), render.Map(rows, viewIntercept), revision, "intercepts", interceptColumns(a))
		}),
	}
	cmd.Flags().BoolVar(&own, "own", false, "List only your own intercepts")
	return cmd
}

func newGetCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "get NAME",
		Short: "Show an intercept by name or ID",
		Args:  cli.OneArg("an intercept NAME or ID"),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteIntercepts()),
		RunE: a.WithAPI(func(q cli.Request) error {
			i, err := q.API.GetIntercept(q.Ctx, &operatorv1.GetInterceptRequest{Name: q.Args[0]})
			if err != nil {
				return err
			}
			v := viewIntercept(i)
			return render.Object(a.Printer(), v, func(io.Writer) error {
				return render.List(a.Printer(), []interceptView{v}, 0, "intercepts", interceptColumns(a))
			})
		}),
	}
}
