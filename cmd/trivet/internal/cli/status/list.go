package status

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/output/nodeview"
	"trivet/internal/output/render"
	"trivet/internal/slicesx"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// workloadView is the output form of a workload.
type workloadView struct {
	Name         string            `json:"name"`
	Namespace    string            `json:"namespace"`
	Kind         string            `json:"kind,omitempty"`
	Pods         uint32            `json:"pods"`
	Ready        uint32            `json:"ready"`
	Desired      uint32            `json:"desired"`
	Agents       uint32            `json:"agents"`
	Ports        []portView        `json:"ports"`
	ServicePorts []servicePortView `json:"servicePorts,omitempty"`
	Nodes        []string          `json:"nodes"`
	Intercepts   []interceptView   `json:"intercepts"`
	// Unserved describes the pods that trivet cannot serve.
	Unserved string `json:"unserved,omitempty"`
}

type portView struct {
	Name      string `json:"name,omitempty"`
	Port      int32  `json:"port"`
	Protocol  string `json:"protocol,omitempty"`
	Container string `json:"container,omitempty"`
}

func (p portView) String() string {
	text := strconv.Itoa(int(p.Port))
	if p.Name != "" {
		text = p.Name + ":" + text
	}
	if p.Protocol != "" && !strings.EqualFold(p.Protocol, "tcp") {
		text += "/" + strings.ToUpper(p.Protocol)
	}
	return text
}

type servicePortView struct {
	Service string `json:"service"`
	portView
	Target string `json:"target"`
}

func (p servicePortView) String() string {
	return p.Service + "/" + p.portView.String() + "->" + p.Target
}

func viewWorkload(w *operatorv1.Workload) workloadView {
	v := workloadView{
		Name: w.GetName(), Namespace: w.GetNamespace(), Kind: w.GetKind(), Pods: w.GetPods(), Agents: w.GetAgents(),
		Nodes: append([]string{}, w.GetNodes()...), Intercepts: []interceptView{},
		Ports: []portView{}, Ready: w.GetReady(), Desired: w.GetDesired(), Unserved: nodeview.DescribeUnserved(w.GetUnserved()),
	}
	for _, p := range w.GetPorts() {
		v.Ports = append(v.Ports, portView{Name: p.GetName(), Port: p.GetPort(), Protocol: p.GetProtocol(), Container: p.GetContainer()})
	}
	for _, p := range w.GetServicePorts() {
		port := portView{Name: p.GetName(), Port: p.GetPort(), Protocol: p.GetProtocol()}
		v.ServicePorts = append(v.ServicePorts, servicePortView{p.GetService(), port, p.GetTarget()})
	}
	return v
}

// NewListCommand returns the "trivet list" command.
func NewListCommand(a *cli.App) *cobra.Command {
	var ref string
	var all bool
	cmd := &cobra.Command{
		Use:   "list [WORKLOAD]",
		Short: "List workloads, their ports and their intercepts",
		Long: `List the workloads of a namespace with their ports, their Services and the users
who intercept them. Use "-o wide" to add the names of the intercepts, or
"-o json" to see their details.`,
		Example: `  # List the workloads of your namespace, or of all that you may use
  trivet list
  trivet list -A

  # Show one workload and its intercepts
  trivet list deploy/checkout -o yaml`,
		Aliases:    []string{"ls"},
		SuggestFor: []string{"get", "workload", "workloads", "intercepts", "pods", "services"},
		Args:       cli.OptionalWorkload(&ref),

		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteWorkloads()),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.CheckAllNamespaces(all); err != nil {
				return err
			}
			if all && ref != "" {
				return render.Usagef("a workload cannot be used with --all-namespaces").
					WithHint("leave out %q to list all workloads, or name its namespace with -n", ref)
			}
			return a.WithAPI(func(q cli.Request) error { return runList(q.Ctx, a, q.Pool, ref, all) })(cmd, nil)
		},
	}
	cmd.Flags().BoolVarP(&all, "all-namespaces", "A", false, "Show all namespaces that you have access to")
	return cmd
}

// noteProblem says why the pool's server is not ready, if it tells. Other commands get that in their error.
func noteProblem(ctx context.Context, a *cli.App, pool *client.Pool) {
	status, _ := operatorsvc.NewOperatorClient(pool).Status(ctx, new(operatorv1.StatusRequest))
	for _, s := range status.GetServers() {
		if s.GetName() == status.GetServer() && s.GetProblem() != "" {
			a.Printer().Notef("This list is from %s, which fails the check %s", s.GetName(), s.GetProblem())
		}
	}
}

func runList(ctx context.Context, a *cli.App, pool *client.Pool, ref string, all bool) error {
	c, _ := a.Context() // the pool comes from it
	ctx = cli.AllowStale(ctx, pool)
	namespace := c.Namespace
	if all {
		namespace = ""
	}
	views, err := collectWorkloads(ctx, a, pool, namespace)
	if err != nil {
		return err
	}
	if !pool.IsServing() {
		// Last, because a refused call is retried until the deadline, and this one's error is not shown.
		defer noteProblem(ctx, a, pool)
	}
	if ref != "" {
		found, err := listRoutes(ctx, pool, namespace, ref)
		if err != nil {
			return err
		}
		views = slices.DeleteFunc(views, func(w workloadView) bool { return !slices.ContainsFunc(found.GetWorkloads(), w.isNamed) })
	}
	if len(views) == 0 && !all && !a.Printer().Format.Structured() {
		a.Printer().Notef("No workloads found in namespace %s. To see the others, run 'trivet list -A'.", namespace)
		return nil
	}
	columns := []render.Column[workloadView]{
		{Name: "NAMESPACE", Wide: !all, Value: func(w workloadView) string { return w.Namespace }},
		{Name: "NAME", Value: func(w workloadView) string { return w.Name }},
		{Name: "KIND", Value: func(w workloadView) string { return w.Kind }},
		{Name: "READY", Value: func(w workloadView) string { return fmt.Sprintf("%d/%d", w.Ready, w.Desired) }},
		{Name: "PORTS", Value: func(w workloadView) string { return strings.Join(render.Map(w.Ports, portView.String), ",") }},
		{Name: "SERVICES", Value: func(w workloadView) string {
			return strings.Join(render.Map(w.ServicePorts, servicePortView.String), ",")
		}},
		{Name: "INTERCEPTED BY", Value: func(w workloadView) string { return strings.Join(render.Map(w.Intercepts, describeOwner), ", ") }},
		{Name: "INTERCEPTS", Wide: true, Value: func(w workloadView) string {
			return strings.Join(render.Map(w.Intercepts, func(i interceptView) string { return i.Name }), ",")
		}},
		{Name: "NODES", Wide: true, Value: func(w workloadView) string { return strings.Join(w.Nodes, ",") }},
	}
	defer noteUnserved(a.Printer(), views)
	return render.List(a.Printer(), views, 0, "workloads", columns)
}

// noteUnserved explains the first workloads that have pods which trivet cannot serve.
func noteUnserved(p *render.Printer, views []workloadView) {
	const maxNotes = 10 // a node without trivet can affect a hundred workloads
	views = slicesx.Filter(views, func(w workloadView) bool { return w.Unserved != "" && !p.Format.Structured() })
	for _, w := range views[:min(len(views), maxNotes)] {
		p.Notef("%s: %s.", w.Name, w.Unserved)
	}
	if more := len(views) - maxNotes; more > 0 {
		p.Notef("%d more workloads have pods that trivet cannot serve. To see them, add -o yaml.", more)
	}
}

// collectWorkloads returns the workloads of a namespace, or of all if it is empty, with their intercepts.
func collectWorkloads(ctx context.Context, a *cli.App, pool *client.Pool, namespace string) ([]workloadView, error) {
	workloads, err := cli.ListWorkloads(ctx, pool, namespace)
	if err != nil {
		return nil, err
	}
	user, err := a.Identity(ctx)
	if err != nil {
		return nil, err
	}
	intercepts, err := listIntercepts(ctx, operatorsvc.NewOperatorClient(pool), namespace)
	if err != nil {
		return nil, err
	}
	views := render.Map(workloads, viewWorkload)
	for _, i := range intercepts {
		views = addIntercept(views, i)
	}
	for n, w := range workloads {
		if len(w.GetInterceptedBy()) > 0 && !isOperator(user) {
			if err := views[n].addColleagues(ctx, pool); err != nil {
				return nil, err
			}
		}
	}
	return views, nil
}

// addIntercept adds i to the view of each of its workloads, and returns the updated views.
func addIntercept(views []workloadView, i interceptView) []workloadView {
	for _, name := range append([]string{i.Workload}, i.OtherWorkloads...) {
		n := slices.IndexFunc(views, func(w workloadView) bool { return w.Namespace == i.Namespace && w.isNamed(name) })
		if n < 0 { // an intercept outlasts its workload
			n = len(views)
			views = append(views, viewWorkload(&operatorv1.Workload{Namespace: i.Namespace, Name: name}))
		}
		views[n].Intercepts = append(views[n].Intercepts, i)
	}
	return views
}

// isOperator reports whether the user may read the state of the whole cluster.
func isOperator(user pki.ID) bool {
	return user.Role == pki.RoleOperator || user.Role == pki.RoleViewer
}

// addColleagues adds the intercepts that a developer does not own.
func (w *workloadView) addColleagues(ctx context.Context, pool *client.Pool) error {
	ref := strings.TrimPrefix(w.Kind+"/"+w.Name, "/")
	req := &operatorv1.ListInterceptsRequest{Namespace: w.Namespace, Workload: ref}
	routes, err := operatorsvc.NewOperatorClient(pool).ListIntercepts(ctx, req)
	if errs.Code(err) == codes.NotFound {
		return nil // it has just been deleted
	}
	for _, i := range render.Map(routes.GetIntercepts(), viewIntercept) {
		if !slices.ContainsFunc(w.Intercepts, func(known interceptView) bool { return known.Name == i.Name && known.Client == i.Client }) {
			w.Intercepts = append(w.Intercepts, i)
		}
	}
	return err
}

// isNamed reports whether name is the servers' name of w. That is NAME:KIND if another kind has the same name.
func (w workloadView) isNamed(name string) bool {
	name, kind, _ := strings.Cut(name, ":")
	return name == w.Name && strings.EqualFold(cmp.Or(kind, w.Kind), w.Kind)
}

// listRoutes returns the workloads for which ref stands, and the intercepts of all their users.
func listRoutes(ctx context.Context, pool *client.Pool, namespace, ref string) (*operatorv1.ListInterceptsResponse, error) {
	req := &operatorv1.ListInterceptsRequest{Namespace: namespace, Workload: ref}
	routes, err := operatorsvc.NewOperatorClient(pool).ListIntercepts(ctx, req)
	if errs.Reason(err) == client.ReasonWorkloadNotFound {
		return nil, cli.SuggestWorkload(ctx, pool, namespace, ref, err)
	}
	return routes, err
}

func describeOwner(i interceptView) string {
	text := fmt.Sprintf("port %d: %s", i.ContainerPort, i.traffic())
	if i.Disposition != "ACTIVE" {
		text += "; " + i.state()
	}
	return i.Client + " (" + text + ")"
}
