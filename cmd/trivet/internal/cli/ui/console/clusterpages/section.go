package clusterpages

import (
	"embed"
	"html/template"
	"time"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

//go:embed web
var files embed.FS

// listRefresh is the refresh interval of pages that read a whole table.
const listRefresh = 2 * time.Second

var (
	operators  = []client.Role{client.RoleOperator}
	developers = []client.Role{client.RoleOperator, client.RoleClient}
	readers    = []client.Role{client.RoleOperator, client.RoleViewer, client.RoleClient}
)

// New returns the section. A nonempty namespace restricts the list of intercepts.
func New(namespace string) console.Section {
	// A developer can do nothing about servers and nodes.
	runsCluster := func(r *console.Request) bool { return !r.Can(client.RoleClient) }
	inspector := new(nodeInspector)
	return console.Section{
		Files: files,
		Close: inspector.close,
		Funcs: template.FuncMap{
			"nodeState": describeNode, "interceptState": describeIntercept, "level": describeLevel,
			"filter": describeFilter, "owner": describeOwner, "rate": formatRate, "splitCode": splitCode,
		},
		Pages: []console.Page{
			{
				Path: "/intercepts", Title: "Intercepts", Template: "intercepts.html",
				Nav: console.Nav{Key: "i"}, Roles: readers, Load: scope(namespace).loadIntercepts,
			},
			{
				Path: "/workloads/{namespace}/{name}/pods", Title: "Pods", Template: "pods.html",
				Roles: readers, Refresh: 5 * time.Second, Load: loadPods,
			},
			{
				Path: "/workloads/{namespace}/{name}/intercepts", Title: "Intercepts", Template: "workload.html",
				Roles: readers, Load: loadWorkload,
			},
			{
				Path: "/cluster", Title: "Cluster", Template: "overview.html",
				Nav: console.Nav{Key: "c", For: runsCluster}, Roles: readers, Load: inspector.loadOverview,
			},
			{
				Path: "/nodes", Title: "Nodes", Template: "nodes.html",
				Nav: console.Nav{Key: "n", For: runsCluster}, Refresh: listRefresh, Load: loadNodes,
			},
			{Path: "/nodes/{name}", Template: "node.html", Refresh: listRefresh, Load: loadNode},
		},
		Actions: []console.Action{
			{Path: "/cluster/transfer", Roles: operators, Do: transferLeadership},
			{Path: "/nodes/{name}/drain", Roles: operators, Do: drainNode},
			{Path: "/nodes/{name}/undrain", Roles: operators, Do: undrainNode},
			{Path: "/intercepts/delete", Roles: developers, Do: deleteIntercept},
		},
	}
}

func newAPI(r *console.Request) operatorsvc.OperatorClient {
	return operatorsvc.NewOperatorClient(r.Pool)
}

// A badge is a state and the CSS class that colors it.
type badge struct{ Text, Tone string }
