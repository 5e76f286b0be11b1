package clusterpages

import (
	"embed"
	"html/template"
	"time"

	"trivet/client"
	"trivet/console"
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

// New returns the section. A nonempty namespace restricts the lists of workloads and
// intercepts.
func New(namespace string) console.Section {
	cluster := func(key string) console.Nav { return console.Nav{Group: console.Cluster, Key: key} }
	application := func(key string) console.Nav { return console.Nav{Group: console.Application, Key: key} }
	scope := scope(namespace)
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"nodeState": describeNode, "interceptState": describeIntercept, "level": describeLevel,
			"filter": describeFilter, "owner": describeOwner, "rate": formatRate, "splitCode": splitCode, "shortenIDs": shortenIDs,
		},
		Pages: []console.Page{
			{Path: "/cluster", Title: "Servers", Template: "overview.html", Nav: cluster("c"), Roles: readers, Load: loadOverview},
			{Path: "/nodes", Title: "Nodes", Template: "nodes.html", Nav: cluster("n"), Refresh: listRefresh, Load: loadNodes},
			{Path: "/nodes/{name}", Template: "node.html", Refresh: listRefresh, Load: loadNode},
			// Every connection to a node adds a record to the audit log.
			{Path: "/nodes/{name}/actors", Template: "node-actors.html", Refresh: console.NoRefresh, Load: loadNodeActors},
			{Path: "/doctor", Title: "Doctor", Template: "doctor.html", Nav: cluster("d"), Roles: readers, Refresh: listRefresh, Load: loadDoctor},
			{Path: "/actors", Title: "Actors", Template: "actors.html", Nav: cluster("a"), Roles: operators, Load: loadLeaderActors},
			{Path: "/workloads", Title: "Workloads", Template: "workloads.html", Nav: application("w"), Roles: readers, Refresh: listRefresh, Load: scope.loadWorkloads},
			{Path: "/workloads/{namespace}/{name}/pods", Title: "Pods", Template: "pods.html", Roles: readers, Refresh: 5 * time.Second, Load: loadPods},
			{Path: "/workloads/{namespace}/{name}/intercepts", Title: "Intercepts", Template: "workload.html", Roles: readers, Load: loadWorkload},
			{Path: "/intercepts", Title: "Intercepts", Template: "intercepts.html", Nav: application("i"), Roles: readers, Load: scope.loadIntercepts},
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

// selectItems returns the items that satisfy keep.
func selectItems[T any](items []T, keep func(T) bool) (kept []T) {
	for _, item := range items {
		if keep(item) {
			kept = append(kept, item)
		}
	}
	return kept
}
