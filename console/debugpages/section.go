package debugpages

import (
	"embed"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/console"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	"trivet/proto/metropolis/debugsvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

//go:embed *.html *.css *.js
var files embed.FS

// New returns the section.
func New() console.Section {
	return console.Section{
		Files: files,
		Pages: []console.Page{
			{Path: "/logs", Title: "Node logs", Template: "logs.html", Nav: console.Nav{Group: console.Observe, Key: "o"}, Refresh: console.NoRefresh, Load: loadNodeLogs},
			{
				Path: "/traces", Title: "Kernel traces", Template: "traces.html", Nav: console.Nav{Group: console.Observe, Key: "k"},
				Refresh: console.NoRefresh, Timeout: maxTraceTime + client.DefaultCallTimeout, Load: loadTrace,
			},
			{Path: "/workloads/{namespace}/{name}/logs", Title: "Logs", Template: "workload-logs.html", Refresh: 5 * time.Second, Load: loadWorkloadLogs},
		},
	}
}

// A nodeChoice is the argument of the "node-field" template.
type nodeChoice struct {
	Nodes []string
	// Node is the selected node, by default the first connected one. It is empty if there is none.
	Node string
}

func chooseNode(r *console.Request) (nodeChoice, error) {
	nodes, _, err := listing.Nodes(r.Context(), operatorsvc.NewOperatorClient(r.Pool))
	c := nodeChoice{Nodes: render.Map(nodes, (*operatorv1.Node).GetName), Node: r.Param("node")}
	for _, n := range nodes {
		if c.Node == "" && n.GetConnected() {
			c.Node = n.GetName()
		}
	}
	return c, err
}

// callNode calls the debug service of a node.
func callNode(r *console.Request, node, purpose string, call func(debugsvc.NodeDebugServiceClient) error) error {
	pool, err := r.PoolWith(client.RoleDebug, client.RoleOperator)
	if err != nil {
		return err
	}
	conn, err := pool.DialDebug(r.Context(), node, "trivet ui: "+purpose)
	if err == nil {
		defer conn.Close()
		err = call(debugsvc.NewNodeDebugServiceClient(conn))
	}
	if e := errs.From(err); e != nil && e.Code == codes.Unavailable && e.Hint == "" {
		return e.WithHint("check that node %s is running and that its configuration sets debug: {enabled: true}", node)
	}
	return err
}
