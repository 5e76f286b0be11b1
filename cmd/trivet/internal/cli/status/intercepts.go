package status

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/http/httpfilter"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// interceptView is the output form of an intercept. Of a colleague's intercept, a developer sees only
// the fields that decide where a request goes.
type interceptView struct {
	ID             string     `json:"id,omitempty"`
	Name           string     `json:"name"`
	Workload       string     `json:"workload"`
	OnlyPod        string     `json:"onlyPod,omitempty"`
	OnlyService    string     `json:"onlyService,omitempty"`
	OtherWorkloads []string   `json:"otherWorkloads,omitempty"`
	Namespace      string     `json:"namespace,omitempty"`
	Client         string     `json:"client"`
	Identity       string     `json:"identity,omitempty"`
	Disposition    string     `json:"disposition"`
	OwnerState     string     `json:"ownerState,omitempty"`
	Message        string     `json:"message,omitempty"`
	ContainerPort  int32      `json:"containerPort"`
	Filter         string     `json:"filter,omitempty"`
	Wiretap        bool       `json:"wiretap,omitempty"`
	Catch          string     `json:"catch,omitempty"`
	TargetHost     string     `json:"targetHost,omitempty"`
	TargetPort     int32      `json:"targetPort,omitempty"`
	CreatedAt      *time.Time `json:"createdAt,omitempty"`
	httpfilter.Links
}

func viewIntercept(i *operatorv1.Intercept) interceptView {
	v := interceptView{
		ID: i.GetId(), Name: i.GetName(), Workload: i.GetWorkload(), OnlyPod: i.GetOnlyPod(), OtherWorkloads: i.GetOtherWorkloads(),
		Namespace: i.GetNamespace(), Client: i.GetClient(), Identity: i.GetIdentity(), Disposition: i.GetDisposition(),
		OwnerState: i.GetOwnerState(), Message: i.GetMessage(), ContainerPort: i.GetContainerPort(),
		Filter: shapeOf(i).String(), Wiretap: i.GetWiretap(), Catch: i.GetCatch(),
		TargetHost: i.GetTargetHost(), TargetPort: i.GetTargetPort(), CreatedAt: render.OptionalTime(i.GetCreatedAt()),
		OnlyService: i.GetOnlyService(),
	}
	if key := httpfilter.VisibleKey(i.GetHeaderFilters()); key != "" && !v.Wiretap { // which cannot answer a link
		v.Links = httpfilter.NewLinks(i.GetIngressUrl(), key)
	}
	switch {
	case v.Disposition != "ACTIVE":
	case v.OwnerState == "AWAY": // it is approved, but gets no traffic
		v.Disposition = "NO_CLIENT"
	case i.GetFailedPods() > 0:
		v.Disposition = "PARTIAL"
	}
	return v
}

func shapeOf(i *operatorv1.Intercept) httpfilter.Shape {
	return httpfilter.ShapeOf(i.GetHeaderFilters(), i.GetPathFilters())
}

// listIntercepts returns the user's intercepts in a namespace, or in all if it is empty. Operators and
// viewers get those of all users.
func listIntercepts(ctx context.Context, api operatorsvc.OperatorClient, namespace string) ([]interceptView, error) {
	rows, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Intercept, string, uint64, error) {
		r, err := api.ListIntercepts(ctx, &operatorv1.ListInterceptsRequest{Namespace: namespace, Page: p})
		return r.GetIntercepts(), r.GetNextPageToken(), r.GetRevision(), err
	})
	return render.Map(rows, viewIntercept), err
}

var plainStates = map[string]string{"NO_CLIENT": "disconnected", "NO_AGENT": "no pods", "AGENT_ERROR": "failed", "WAITING": "starting"}

func (i interceptView) state() string {
	return cmp.Or(plainStates[i.Disposition], strings.ToLower(strings.ReplaceAll(i.Disposition, "_", " ")))
}

// DescribeIntercept returns the state of an intercept, such as "active" or "no pods".
func DescribeIntercept(i *operatorv1.Intercept) string { return viewIntercept(i).state() }

// scope names the pods that the intercept covers.
func (i interceptView) scope() string {
	if i.OnlyPod != "" {
		return "pod/" + i.OnlyPod
	}
	if i.OnlyService != "" {
		return "svc/" + i.OnlyService
	}
	return strings.Join(append([]string{i.Workload}, i.OtherWorkloads...), ",")
}

// traffic describes the requests that the intercept gets.
func (i interceptView) traffic() string {
	switch {
	case i.Catch != "":
		return strings.TrimSuffix("catch: "+i.Catch+", "+i.Filter, ", ")
	case i.Wiretap:
		return "copies of " + cmp.Or(i.Filter, "all traffic")
	}
	return cmp.Or(i.Filter, "all traffic")
}

// target returns the address of the local process. A catch has none.
func (i interceptView) target() string {
	if i.TargetHost == "" {
		return ""
	}
	return fmt.Sprintf("%s:%d", i.TargetHost, i.TargetPort)
}

func interceptColumns(a *cli.App) []render.Column[interceptView] {
	return []render.Column[interceptView]{
		{Name: "INTERCEPT", Value: func(i interceptView) string { return i.Name }},
		{Name: "NAMESPACE", Value: func(i interceptView) string { return i.Namespace }},
		{Name: "WORKLOAD", Value: interceptView.scope},
		{Name: "PORT", Value: func(i interceptView) string { return strconv.Itoa(int(i.ContainerPort)) }},
		{Name: "TAKES", Value: interceptView.traffic},
		{Name: "TO", Value: interceptView.target},
		{Name: "STATE", Value: func(i interceptView) string { return strings.TrimSuffix(i.state()+": "+i.Message, ": ") }},
		{Name: "AGE", Value: func(i interceptView) string { return a.Age(i.CreatedAt) }},
		{Name: "CLIENT", Wide: true, Value: func(i interceptView) string { return i.Client }},
	}
}
