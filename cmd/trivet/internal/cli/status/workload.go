package status

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// workloadView is the output form of a workload.
type workloadView struct {
	Name          string            `json:"name"`
	Namespace     string            `json:"namespace"`
	Kind          string            `json:"kind,omitempty"`
	Pods          uint32            `json:"pods"`
	Ready         uint32            `json:"ready"`
	Desired       uint32            `json:"desired"`
	Agents        uint32            `json:"agents"`
	Ports         []portView        `json:"ports"`
	ServicePorts  []servicePortView `json:"servicePorts,omitempty"`
	Nodes         []string          `json:"nodes"`
	InterceptedBy []string          `json:"interceptedBy"`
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
		Nodes: append([]string{}, w.GetNodes()...), InterceptedBy: append([]string{}, w.GetInterceptedBy()...),
		Ports: []portView{}, Ready: w.GetReady(), Desired: w.GetDesired(),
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

// NewWorkloadCommand returns the "trivet workload" command.
func NewWorkloadCommand(a *cli.App) *cobra.Command {
	workload := cli.Group(&cobra.Command{Use: "workload", Short: "Find workloads to intercept"})
	var all bool
	list := &cobra.Command{
		Use:   "list",
		Short: "List workloads",
		Long: `List workloads.

Lists all namespaces unless --namespace is set. -A overrides TRIVET_NAMESPACE.`,
		Args: cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			if err := a.CheckAllNamespaces(all); err != nil {
				return err
			}
			namespace := a.Flags.Namespace
			if all {
				namespace = ""
			}
			rows, revision, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
				r, err := q.API.ListWorkloads(q.Ctx, &operatorv1.ListWorkloadsRequest{Namespace: namespace, Page: p})
				return r.GetWorkloads(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			if len(rows) == 0 && namespace == "" {
				a.Printer().Notef("Only namespaces that you may access are listed. Use --namespace to check one.")
			}
			return render.List(a.Printer(), render.Map(rows, viewWorkload), revision, "workloads", []render.Column[workloadView]{
				{Name: "NAME", Value: func(w workloadView) string { return w.Name }},
				{Name: "NAMESPACE", Value: func(w workloadView) string { return w.Namespace }},
				{Name: "KIND", Value: func(w workloadView) string { return w.Kind }},
				{Name: "READY", Value: func(w workloadView) string { return fmt.Sprintf("%d/%d", w.Ready, w.Desired) }},
				{Name: "PORTS", Value: func(w workloadView) string { return portsText(w.Ports) }},
				{Name: "SERVICES", Value: func(w workloadView) string { return portsText(w.ServicePorts) }},
				{Name: "AGENTS", Value: func(w workloadView) string { return fmt.Sprintf("%d/%d", w.Agents, w.Pods) }},
				{Name: "INTERCEPTED BY", Value: func(w workloadView) string { return strings.Join(w.InterceptedBy, ",") }},
				{Name: "NODES", Wide: true, Value: func(w workloadView) string { return strings.Join(w.Nodes, ",") }},
			})
		}),
	}
	list.Flags().BoolVarP(&all, "all-namespaces", "A", false, "Show all namespaces that you may see")
	workload.AddCommand(list)
	return workload
}

func portsText[P fmt.Stringer](ports []P) string {
	text := make([]string, len(ports))
	for i, p := range ports {
		text[i] = p.String()
	}
	return strings.Join(text, ",")
}
